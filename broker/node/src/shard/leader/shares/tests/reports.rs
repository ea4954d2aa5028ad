//! The wait for the reports of nodes about the messages that their members have.

use super::*;

#[test]
fn a_node_that_is_back_at_once_keeps_the_messages_of_its_members() {
    let mut world = World::new(&members());
    world.open("one", 1, 2, &[]);
    world.publish(2);
    assert_eq!(world.hand_out().len(), 2);
    world.open("two", 2, 9, &[]);
    world.shares.drop_link(1);
    world.publish(1);
    assert_eq!(world.hand_out(), [to("two", 2, false)], "only what nobody had");
    world.open("one", 3, 2, &[1]);
    world.shares.end_reports(&world.state);
    assert_eq!(world.hand_out(), [to("two", 0, true)]);
}

#[tokio::test(start_paused = true)]
async fn a_link_that_keeps_failing_does_not_extend_the_wait_for_reports_without_end() {
    let mut world = World::new(&members());
    let (began, mut ends) = (Instant::now(), Vec::new());
    world.shares.await_reports();
    for link in 1..=4 {
        world.open("one", link, 9, &[]);
        tokio::time::advance(Duration::from_millis(450)).await;
        world.shares.drop_link(link);
        ends.extend(world.shares.reports_end().map(|end| (end - began).as_millis()));
    }
    assert_eq!(ends, [950, 1400, 1850, 2000]);
    world.shares.end_reports(&world.state);
    world.shares.await_reports();
    assert_eq!(world.shares.reports_end(), Some(Instant::now() + REPORT_TIME));
}

#[test]
fn a_new_leader_hands_out_what_no_member_has() {
    let mut world = World::new(&members());
    world.publish(4);
    world.shares = Shares::new(&world.state);
    world.open("one", 1, 9, &[1]);
    // An acknowledgement that the former leader did not commit is repeated before the member is.
    world.acknowledge("two", 2);
    world.open("two", 2, 9, &[]);
    assert_eq!(world.hand_out(), [], "another node may still report");
    world.shares.end_reports(&world.state);
    world.publish(1);
    let handed: Vec<_> = world.hand_out().into_iter().map(|(_, sequence, dup)| (sequence, dup)).collect();
    assert_eq!(handed, [(0, true), (3, true), (4, false)]);
    world.shares.drop_link(1);
    world.shares.end_reports(&world.state);
    assert!(world.hand_out().contains(&to("two", 1, true)));
}

#[test]
fn reported_messages_stay_where_they_are_whatever_comes_later() {
    let mut world = World::new(&members());
    world.publish(2);
    world.shares = Shares::new(&world.state);
    world.open("one", 1, 9, &[0, 1]);
    world.open("two", 2, 9, &[]);
    world.shares.end_reports(&world.state);
    assert_eq!(world.hand_out(), []);
    world.publish(1);
    let handed: Vec<_> = world.hand_out().into_iter().map(|(_, sequence, dup)| (sequence, dup)).collect();
    assert_eq!(handed, [(2, false)]);
}
