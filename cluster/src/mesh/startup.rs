//! Starts and connects a node's actors once its port is bound and its name is claimed.

use std::net::SocketAddr;
use std::sync::Arc;

use ractor::ActorCell;
use starling_ids::{EndpointName, Incarnation};
use starling_platform::net::{TcpListener, UdpSocket};

use super::extension::Extensions;
use super::{CLUSTER_NAME, ClusterError, Inner, Mesh};
use crate::blobs::{BLOB_ENDPOINT, BlobCache, BlobHandler, Blobs};
use crate::config::ClusterConfig;
use crate::control::{ControlPlane, SessionDialer, SessionStream, sessions_child};
use crate::discovery::{DirectoryArgs, DirectoryHandle, NodeRecord, directory_child};
use crate::key_rotation::{KeyInbox, KeyRotator, KeySyncArgs, key_sync_child};
use crate::limits;
use crate::membership::{
    ConnectionPinger, MembershipArgs, MembershipHandle, Seeds, TcpProber, membership_child,
    new_tcp_prober, session_pinger, view_watch,
};
use crate::security::{Alpn, ClusterTls};
use crate::supervision::{
    ChildSpec, Handle, PassiveActor, SupervisorHandle, TaskOwner, TaskSpawner, permanent_child,
};
use crate::transport::connector::Connector;
use crate::transport::link::{CONTROL_ENDPOINT, ControlEndpoint, LinkLayer, LinkLayerArgs};
use crate::transport::stream::Endpoints;
use crate::transport::stream::upload::{UPLOAD_ENDPOINT, UploadHandler};
use crate::transport::wire::{Hello, PROTOCOL, PeerKind};

pub(super) struct NodeStartup {
    pub(super) config: ClusterConfig,
    pub(super) address: SocketAddr,
    pub(super) incarnation: Incarnation,
    pub(super) tls: ClusterTls,
    pub(super) seeds: Seeds,
    pub(super) root: SupervisorHandle,
}

impl NodeStartup {
    pub(super) async fn run(
        self,
        listener: TcpListener,
        gossip: UdpSocket,
    ) -> Result<Mesh, ClusterError> {
        let endpoints = Endpoints::default();
        let root = self.root.clone();

        let blob_cache = Arc::new(BlobCache::default());
        let blob_handler = Arc::new(BlobHandler(blob_cache.clone()));
        endpoints.serve(EndpointName::new(BLOB_ENDPOINT)?, blob_handler);
        let upload_handler = Arc::new(UploadHandler(Arc::downgrade(&endpoints.table)));
        endpoints.serve(EndpointName::new(UPLOAD_ENDPOINT)?, upload_handler);

        let directory = DirectoryHandle::new(self.initial_record());
        let membership = MembershipHandle::default();
        let node = self.config.name.clone();
        let control = ControlPlane::start(&root, node, self.incarnation, directory.watch()).await?;
        control.expose(directory.clone()).await?;
        control.expose(membership.inbox(self.address)).await?;
        control.expose(KeyInbox(self.tls.keys().clone())).await?;
        let control_handler = Arc::new(ControlEndpoint(control.clone()));
        endpoints.serve(EndpointName::new(CONTROL_ENDPOINT)?, control_handler);

        let handlers = start_handlers(&root).await?;
        let setup = self.link_setup(&endpoints, &handlers, &directory, &membership, &control);
        let links = LinkLayer::start(&root, setup).await?;

        // The cluster name serves as `ractor_cluster`'s cookie. It need not be secret, because TLS
        // has already authenticated both ends.
        let spec = sessions_child(&control, CLUSTER_NAME.to_owned(), self.session_dialer());
        root.add(spec).await?;

        let view = view_watch();
        let watch = view.subscribe();
        let args = DirectoryArgs {
            view: watch.clone(),
            membership: membership.clone(),
            control: control.clone(),
        };
        root.add(directory_child(&directory, args)).await?;

        let rotator = KeyRotator::new(
            self.config.name.clone(),
            self.tls.keys().clone(),
            control.clone(),
            directory.watch(),
        );
        let key_sync = self.key_sync_spec(&control, &directory);

        let args = MembershipArgs {
            node: self.config.name.clone(),
            incarnation: self.incarnation,
            address: self.address,
            socket: gossip,
            keys: self.tls.keys().clone(),
            cluster: CLUSTER_NAME.to_owned(),
            seeds: self.seeds.clone(),
            view,
            listener: Arc::new(directory.clone()),
            control: control.clone(),
            tcp_prober: self.tcp_probe(&links, &control),
        };
        root.add(membership_child(&membership, args)).await?;
        root.add(key_sync).await?;

        links.listen(&root, Arc::new(listener)).await?;

        let connector = Arc::new(Connector {
            node: self.config.name.clone(),
            incarnation: self.incarnation,
            endpoints,
            handlers,
            links,
            directory: directory.clone(),
        });
        let inner = Inner {
            node: self.config.name,
            incarnation: self.incarnation,
            address: self.address,
            blobs: Blobs::new(connector.clone(), blob_cache),
            tls: self.tls,
            root,
            connector,
            control,
            directory,
            membership,
            view: watch,
            extensions: Extensions::default(),
            keys: rotator,
        };
        Ok(Mesh {
            inner: Arc::new(inner),
        })
    }

    /// Builds the fallback probe for members that do not respond over UDP.
    fn tcp_probe(&self, links: &LinkLayer, control: &ControlPlane) -> TcpProber {
        let links = links.clone();
        let link_probe: ConnectionPinger = Arc::new(move |peer, timeout| {
            let links = links.clone();
            Box::pin(async move { links.probe(&peer.node, peer.incarnation, timeout).await })
        });
        let pingers = vec![link_probe, session_pinger(control.clone())];
        new_tcp_prober(pingers, self.tls.clone())
    }

    fn key_sync_spec(&self, control: &ControlPlane, directory: &DirectoryHandle) -> ChildSpec {
        key_sync_child(KeySyncArgs {
            node: self.config.name.clone(),
            address: self.address,
            keys: self.tls.keys().clone(),
            seeds: self.seeds.clone(),
            control: control.clone(),
            snapshots: directory.watch(),
        })
    }

    fn initial_record(&self) -> NodeRecord {
        NodeRecord {
            http: self.config.http,
            roles: self.config.roles.clone(),
            software: self.config.software.clone(),
            protocol: Some(PROTOCOL),
            labels: self.config.labels.clone(),
            ..NodeRecord::new(self.config.name.clone(), self.incarnation, self.address)
        }
    }

    fn link_setup(
        &self,
        endpoints: &Endpoints,
        handlers: &TaskSpawner,
        directory: &DirectoryHandle,
        membership: &MembershipHandle,
        control: &ControlPlane,
    ) -> LinkLayerArgs {
        let reachability_sink = directory.clone();
        let session_sink = control.clone();
        let membership = membership.clone();
        let tls = self.tls.clone();

        LinkLayerArgs {
            hello: Hello::new(
                PeerKind::Node,
                self.config.name.clone(),
                self.incarnation,
                self.config.software.clone(),
            ),
            tls: self.tls.clone(),
            timeouts: self.config.timeouts,
            endpoints: endpoints.clone(),
            handlers: handlers.clone(),
            snapshots: directory.watch(),
            on_reachability: Arc::new(move |node, incarnation, reachable| {
                reachability_sink.set_reachable(node.clone(), incarnation, reachable);
                if !reachable {
                    membership.report_link_failure(node, incarnation);
                }
            }),
            sessions: Arc::new(move |connection, from| {
                session_sink.accept(Box::new(tls.revocable(connection)), from)
            }),
        }
    }

    fn session_dialer(&self) -> SessionDialer {
        let tls = self.tls.clone();
        let dial_timeout = self.config.timeouts.dial_timeout;
        Arc::new(move |node, address| {
            let tls = tls.clone();
            Box::pin(async move {
                let connection = tls
                    .connect(address, Some(&node), Alpn::Session, dial_timeout)
                    .await;
                let connection = connection.map_err(std::io::Error::other)?;
                Ok(Box::new(tls.revocable(connection)) as SessionStream)
            })
        })
    }
}

/// Starts the actor that owns the stream handler tasks. A restart aborts them and breaks their
/// streams.
async fn start_handlers(root: &SupervisorHandle) -> Result<TaskSpawner, ClusterError> {
    let tasks = TaskSpawner::closed(limits::MAX_HANDLERS);
    let actor_tasks = tasks.clone();
    let actor = PassiveActor(move |_: &ActorCell| TaskOwner::open(&actor_tasks));
    let spec = permanent_child("handlers", &Handle::new(), move || (actor.clone(), ()));
    root.add(spec).await?;
    Ok(tasks)
}
