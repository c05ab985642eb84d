//! Tests rebuilding a state store whose damage is found only during use, or after an unclean stop.

use flotilla_base::store::{Batch, Store};

use super::fixtures::{Machine, NODE, StoreFault, create, has_rule};
use crate::{ConsensusHealth, state_machine::store_factory::StoreFactory};

#[tokio::test(start_paused = true)]
async fn damage_found_while_applying_an_entry_is_repaired_at_the_next_start() {
    for fault in [StoreFault::Damage, StoreFault::Panic] {
        let machine = Machine::new(NODE);
        let consensus = machine.founded().await;
        create(&consensus, "hub").await.unwrap();
        machine.stores.inject_fault(Some(fault));
        create(&consensus, "quay").await.unwrap_err();
        assert!(matches!(consensus.status().health, ConsensusHealth::Stopped(_)), "{fault:?}");
        consensus.stop().await;
        // The store can be opened and read again, so only the marker file shows that it was damaged.
        machine.stores.inject_fault(None);
        let again = machine.start().await.unwrap();
        assert_eq!(again.state.applied().generation.number(), 1, "{fault:?}");
        // The entry that hit the damage was already committed, so the rebuilt state includes it.
        assert!(has_rule(&again, "hub") && has_rule(&again, "quay"), "{fault:?}");
        again.stop().await;
        let third = machine.start().await.unwrap();
        assert_eq!(third.state.applied().generation.number(), 1, "the state must be rebuilt only once");
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_does_not_cause_a_rebuild() {
    let machine = Machine::new(NODE);
    let consensus = machine.founded().await;
    machine.stores.inject_fault(Some(StoreFault::Full));
    create(&consensus, "quay").await.unwrap_err();
    consensus.stop().await;
    machine.stores.inject_fault(None);
    let again = machine.start().await.unwrap();
    assert_eq!(again.state.applied().generation.number(), 0);
    assert!(has_rule(&again, "quay"));
}

#[tokio::test(start_paused = true)]
async fn a_row_lost_in_a_crash_is_detected_and_the_state_is_rebuilt() {
    let machine = Machine::new(NODE);
    let consensus = machine.founded().await;
    create(&consensus, "hub").await.unwrap();
    consensus.state.applied().generation.make_durable().unwrap();
    let intact = machine.crash(None).start().await.unwrap();
    assert_eq!(intact.state.applied().generation.number(), 0);

    let machine = machine.crash(None);
    let store = machine.stores.open(0).unwrap();
    let rules = flotilla_state::TABLES[3];
    let (key, _) = store.page(rules, &[], 1).unwrap().remove(0);
    let mut batch = Batch::default();
    batch.remove(rules, key);
    store.write(batch).unwrap();
    let again = machine.start().await.unwrap();
    assert_eq!(again.state.applied().generation.number(), 1);
    assert!(has_rule(&again, "hub"));
}
