//! Tests for process groups.

use super::*;

fn serve_member(mesh: &Mesh) -> (ServedEndpoint, GroupMember) {
    let node = mesh.node().to_string();
    let served = endpoint::<String, String>(mesh, "echo").serve(move |message: String| {
        let reply = format!("{node} received {message}");
        async move { Ok(reply) }
    });
    let served = served.unwrap();
    let member = mesh
        .group::<String, String>("echoes")
        .unwrap()
        .join(&served)
        .unwrap();
    (served, member)
}

async fn wait_for_group_size(group: &Group<String, String>, count: usize) {
    let mut watch = group.watch();
    let converged =
        async { while group.members().len() != count && watch.next().await.is_some() {} };
    with_timeout(&format!("{count} members"), converged).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn broadcast_reaches_all_current_members() {
    let cluster = TestCluster::new(2).await;
    let (_a, _member_a) = serve_member(cluster.a());
    let (_b, member_b) = serve_member(cluster.b());
    let group = cluster.a().group::<String, String>("echoes").unwrap();
    wait_for_group_size(&group, 2).await;

    let replies: Vec<_> = group
        .broadcast(&"hi".to_owned())
        .await
        .into_iter()
        .map(|(_, reply)| reply.unwrap())
        .collect();
    assert_eq!(replies, ["a received hi", "b received hi"]);

    drop(member_b);
    wait_for_group_size(&group, 1).await;
    assert_eq!(group.broadcast(&"hi".to_owned()).await.len(), 1);
    assert_eq!(
        endpoint::<String, String>(cluster.a(), "echo")
            .list_instances()
            .len(),
        2,
        "the endpoint is still served"
    );

    cluster.leave().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_failure_removes_only_its_members() {
    let cluster = TestCluster::new(3).await;
    let _members: Vec<_> = cluster.nodes.iter().map(serve_member).collect();
    let groups: Vec<_> = cluster
        .nodes
        .iter()
        .map(|mesh| mesh.group::<String, String>("echoes").unwrap())
        .collect();
    for group in &groups {
        wait_for_group_size(group, 3).await;
    }

    kill(cluster.c()).await;
    // Until the failure is detected, the dead member yields an error and the others respond.
    let responses = with_timeout("a broadcast", groups[0].broadcast(&"hi".to_owned())).await;
    for (id, response) in responses {
        match response {
            Ok(reply) => assert_eq!(reply, format!("{} received hi", id.node)),
            Err(error) => assert_eq!(
                (id.node.as_str(), error.rpc_error()),
                ("c", None),
                "{error}"
            ),
        }
    }

    for group in &groups[..2] {
        wait_for_group_size(group, 2).await;
        let names: Vec<_> = group
            .members()
            .iter()
            .map(|member| member.id.node.to_string())
            .collect();
        assert_eq!(names, ["a", "b"], "nodes agree on membership");
    }

    let restarted = cluster.join("c").await;
    let _member = serve_member(&restarted);
    wait_for_group_size(&groups[0], 3).await;
    with_timeout("all members respond", async {
        while groups[0]
            .broadcast(&"hi".to_owned())
            .await
            .iter()
            .filter(|(_, response)| response.is_ok())
            .count()
            < 3
        {}
    })
    .await;

    restarted.leave().await;
    cluster.leave().await;
}

struct EchoActor(String);

impl Actor for EchoActor {
    type Request = String;
    type Reply = String;

    async fn handle(
        &mut self,
        message: String,
        _: &mut ActorContext<Self>,
    ) -> Result<String, RpcError> {
        assert!(message != "die", "injected panic");
        Ok(format!("{} received {message}", self.0))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn actor_membership_survives_restarts() {
    let cluster = TestCluster::new(2).await;
    let group = cluster.a().group::<String, String>("echoes").unwrap();

    let mut guards = Vec::new();
    let mut actors = Vec::new();
    for (mesh, name) in [
        (cluster.a(), "one"),
        (cluster.b(), "two"),
        (cluster.b(), "three"),
    ] {
        let actor = mesh
            .spawn(name, Restart::Permanent, move || EchoActor(name.to_owned()))
            .await
            .unwrap();
        guards.push(group.join_actor(&actor).unwrap());
        actors.push(actor);
    }
    wait_for_group_size(&group, 3).await;

    let broadcast = |message: &'static str| {
        let group = group.clone();
        async move {
            group
                .broadcast(&message.to_owned())
                .await
                .into_iter()
                .filter_map(|(_, reply)| reply.ok())
                .collect::<Vec<_>>()
        }
    };

    assert_eq!(
        broadcast("hi").await,
        ["one received hi", "three received hi", "two received hi"]
    );

    assert!(broadcast("die").await.is_empty());
    with_timeout("all actors restart", async {
        while broadcast("hi").await.len() < 3 {}
    })
    .await;

    assert_eq!(actors[1].stop().await, Ok(true));
    wait_for_group_size(&group, 2).await;

    drop(guards.pop());
    wait_for_group_size(&group, 1).await;
    assert_eq!(broadcast("hi").await, ["one received hi"]);
    assert_eq!(
        actors[2].call("hi".to_owned()).await.unwrap(),
        "three received hi",
        "the actor outlives its membership"
    );

    drop((guards, actors));
    wait_for_group_size(&group, 0).await;
    cluster.leave().await;
}
