//! Workloads that need no protection. Their bursts fill the workers, but their average load fits.

use std::time::Duration;

use starling_engine::simulated::faults::InjectedFault;

use super::clients::{ClientGroup, Endpoint};
use super::trial::{Event, Workload};
use crate::http::TENANTS;

pub(super) fn workloads() -> Vec<Workload> {
    vec![
        chat(),
        rag(),
        classifier(),
        autocomplete(),
        batch(),
        agents_within_capacity(),
        agents_beyond_capacity(),
        mixed_hardware(),
        lost_machines(),
    ]
}

/// Conversations that outgrow the caches, beside another tenant's short and urgent requests.
fn chat() -> Workload {
    let people = ClientGroup {
        endpoint: Endpoint::Chat,
        burst_size: 10,
        prefix_tokens: 100,
        unique_tokens: 200..500,
        output_tokens: 4..20,
        max_turns: 3,
        message_tokens: 20,
        pause_ms: 2_500..8_000,
        ..ClientGroup::new(2, 0..8_000)
    };
    let urgent = ClientGroup {
        tenant: TENANTS[1],
        endpoint: Endpoint::Chat,
        declared_timeout_ms: Some(12_000),
        ..ClientGroup::new(10, 0..25_000)
    };
    Workload::new("chat", 30, vec![people, urgent])
}

/// Bursts of short questions about long documents, of which the caches hold only some.
fn rag() -> Workload {
    let questions = ClientGroup {
        endpoint: Endpoint::Chat,
        burst_size: 10,
        num_prefixes: 14,
        prefix_tokens: 900,
        unique_tokens: 10..30,
        declared_timeout_ms: Some(30_000),
        ..ClientGroup::new(3, 0..20_000)
    };
    let short = ClientGroup {
        declared_timeout_ms: Some(30_000),
        ..ClientGroup::new(10, 0..20_000)
    };
    Workload::new("rag", 26, vec![questions, short])
}

/// A few cached prompts with one-token answers, beside another tenant's longer answers.
pub(super) fn classifier() -> Workload {
    let labels = ClientGroup {
        burst_size: 20,
        num_prefixes: 3,
        prefix_tokens: 300,
        output_tokens: 1..2,
        declared_timeout_ms: Some(8_000),
        ..ClientGroup::new(3, 0..12_000)
    };
    let answers = ClientGroup {
        tenant: TENANTS[1],
        output_tokens: 15..25,
        ..ClientGroup::new(15, 0..12_000)
    };
    Workload {
        num_workers: 3,
        max_num_seqs: 4,
        ..Workload::new("classifier", 16, vec![labels, answers])
    }
}

/// Editors that cancel many of their requests, and patient clients of the same tenant.
fn autocomplete() -> Workload {
    let editors = ClientGroup {
        unique_tokens: 200..400,
        max_turns: 15,
        message_tokens: 2,
        pause_ms: 200..1_200,
        cancel_after_ms: Some(100..1_500),
        ..ClientGroup::new(4, 0..2_000)
    };
    let patient = ClientGroup {
        burst_size: 12,
        output_tokens: 5..15,
        ..ClientGroup::new(2, 4_000..16_000)
    };
    Workload {
        max_num_seqs: 4,
        has_api_keys: false,
        ..Workload::new("autocomplete", 20, vec![editors, patient])
    }
}

/// One of several tenants keeps every slot busy, while the others send nothing.
fn batch() -> Workload {
    let jobs = ClientGroup {
        output_tokens: 15..25,
        max_turns: usize::MAX,
        ..ClientGroup::new(16, 0..2_000)
    };
    Workload {
        max_num_seqs: 5,
        ..Workload::new("batch", 15, vec![jobs])
    }
}

fn agents(count: usize) -> ClientGroup {
    ClientGroup {
        prefix_tokens: 100,
        unique_tokens: 600..1_000,
        output_tokens: 2..5,
        max_turns: usize::MAX,
        message_tokens: 8,
        pause_ms: 300..1_500,
        ..ClientGroup::new(count, 0..4_000)
    }
}

fn agents_within_capacity() -> Workload {
    let others = ClientGroup {
        tenant: TENANTS[1],
        declared_timeout_ms: Some(60_000),
        ..agents(2)
    };
    Workload::new("agents-within-capacity", 20, vec![agents(4), others])
}

pub(super) fn agents_beyond_capacity() -> Workload {
    Workload {
        wait_target: Some(Duration::from_secs(15)),
        ..Workload::new("agents-beyond-capacity", 60, vec![agents(14)])
    }
}

/// A worker of unknown speed is four times slower. One of the keys' tenants wants every slot.
fn mixed_hardware() -> Workload {
    let steady = ClientGroup {
        num_prefixes: 2,
        prefix_tokens: 100,
        output_tokens: 5..20,
        ..ClientGroup::new(30, 500..28_000)
    };
    let bursts = ClientGroup {
        num_bursts: 2,
        burst_size: 14,
        ..steady.clone()
    };
    Workload {
        num_workers: 3,
        max_num_seqs: 4,
        events: vec![(0, Event::EngineFault(0, InjectedFault::Slow(4.0)))],
        ..Workload::new("mixed-hardware", 32, vec![steady, bursts])
    }
}

/// Three of four machines are lost 2 s apart, so that some streams lose each of them.
fn lost_machines() -> Workload {
    let streams = ClientGroup {
        output_tokens: 70..90,
        ..ClientGroup::new(6, 0..1_500)
    };
    let short = ClientGroup {
        tenant: TENANTS[1],
        declared_timeout_ms: Some(30_000),
        ..ClientGroup::new(15, 0..14_000)
    };
    Workload {
        num_workers: 4,
        has_node_per_worker: true,
        events: vec![
            (2, Event::MachineLoss(0)),
            (4, Event::MachineLoss(1)),
            (6, Event::MachineLoss(2)),
        ],
        ..Workload::new("lost-machines", 18, vec![streams, short])
    }
}
