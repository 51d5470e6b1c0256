use super::limits::STALL_BOUND;
use super::*;

#[test]
fn ruling_follows_from_the_proof_the_answer_and_the_other_sessions() {
    let (acknowledged, confirmed): (fn(_) -> _, fn(_) -> _) = (Proof::acknowledged, Proof::confirmed);
    // The change comes from the host "a", and is judged at 20 s. The other session used the LU at 19 s.
    for (proof, proven, answered, other, expected) in [
        (acknowledged, 17, 17, Some("a"), Ruling::Start),
        (acknowledged, 16, 16, None, Ruling::Start),
        (acknowledged, 16, 16, Some("b"), Ruling::Ask),
        (acknowledged, 10, 17, Some("b"), Ruling::Start),
        (acknowledged, 16, 20, Some("a"), Ruling::Refuse),
        (confirmed, 18, 10, Some("a"), Ruling::Refuse),
        (confirmed, 18, 10, Some("b"), Ruling::Start),
        (confirmed, 16, 10, Some("b"), Ruling::Ask),
    ] {
        let (history, start) = (UseHistory::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        if let Some(host) = other {
            history.user(host, 2).record(at(19));
        }
        let change = Change { user: history.user("a", 1), proof: proof(at(proven)), answered: at(answered) };
        assert_eq!(change.ruling(&history, at(20), STALL_BOUND), expected, "{proven} {answered} {other:?}");
    }
}
