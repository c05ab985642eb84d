use super::{
    group::Group,
    world::{create, has_rule},
};

#[tokio::test(start_paused = true)]
async fn a_node_is_ready_only_with_what_was_agreed_while_it_was_away() {
    let mut group = Group::voting(3).await;
    let leader = group.leader().await;
    let away = group.everyone_but(leader.node)[0];
    group.kill(away).await;
    create(&leader, "meanwhile").await.unwrap();
    let again = group.start(away).await;
    assert!(!again.is_ready() && !has_rule(&again, "meanwhile"));
    again.until_ready().await;
    assert!(has_rule(&again, "meanwhile") && !again.is_isolated());
}

#[tokio::test(start_paused = true)]
async fn after_a_power_loss_of_all_a_node_alone_is_isolated_and_obeys_what_it_obeyed_before() {
    let mut group = Group::voting(3).await;
    create(&*group.leader().await, "last").await.unwrap();
    group.settled().await;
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
