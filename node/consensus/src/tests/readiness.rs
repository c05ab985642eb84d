use super::{
    fixtures::{create, has_rule},
    group::Group,
};

#[tokio::test(start_paused = true)]
async fn a_restarted_node_is_ready_only_after_catching_up() {
    let mut group = Group::voting(3).await;
    let leader = group.leader().await;
    let away = group.nodes_except(leader.node)[0];
    group.kill(away).await;
    create(&leader, "meanwhile").await.unwrap();
    let again = group.start(away).await;
    assert!(!again.is_ready() && !has_rule(&again, "meanwhile"));
    again.until_ready().await;
    assert!(has_rule(&again, "meanwhile") && !again.is_isolated());
}

#[tokio::test(start_paused = true)]
async fn a_node_restarted_alone_after_power_loss_is_isolated_and_keeps_its_rules() {
    let mut group = Group::voting(3).await;
    create(&*group.leader().await, "last").await.unwrap();
    group.wait_until_applied().await;
    let nodes: Vec<_> = group.nodes.keys().copied().collect();
    for node in &nodes {
        group.kill(*node).await;
    }
    for node in nodes {
        let alone = group.start(node).await;
        assert!(has_rule(&alone, "last"), "{node}");
        alone.until_ready().await;
        assert!(alone.is_isolated() && !*alone.caught_up().load());
        group.kill(node).await;
    }
}
