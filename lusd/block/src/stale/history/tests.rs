use super::*;

#[test]
fn history_tells_other_hosts_from_other_sessions_of_the_own_host() {
    let history = UseHistory::default();
    let at = |seconds| history.origin + Duration::from_secs(seconds);
    let own = history.user("a", 1);
    history.restart(at(1));
    assert_eq!([1, 2].map(|since| history.used_since(&own, at(since))), [UsedBy::OtherOwner, UsedBy::Nobody]);
    history.user("a", 2).record(at(3));
    history.user("b", 3).record(at(4));
    history.user("a", 1).record(at(9));
    assert_eq!(
        [3, 4, 5].map(|since| history.used_since(&own, at(since))),
        [UsedBy::OwnHost, UsedBy::OtherHosts, UsedBy::Nobody]
    );
    history.record_snapshot(at(6));
    assert_eq!(history.used_since(&own, at(5)), UsedBy::OtherHosts);
}

#[test]
fn history_stays_small_after_many_sessions_and_forgets_no_use() {
    let history = UseHistory::default();
    let at = |seconds| history.origin + Duration::from_secs(seconds);
    let own = history.user("a", 0);
    history.user("c", 100_000).record(at(100_000));
    history.user("a", 1).record(at(10));
    for session in 2..100_000 {
        history.user("b", session).record(at(session as u64));
    }
    assert!(history.state.lock().entries.len() <= CLOSED_MAX + 2);
    assert_eq!(
        [10, 99_990].map(|since| history.used_since(&own, at(since))),
        [UsedBy::OwnHost, UsedBy::OtherHosts]
    );
}
