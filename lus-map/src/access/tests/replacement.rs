//! The times within which one host counts as the replacement of another. `qa/checks/renames` has the kinds of edits.

use super::*;
use crate::Timestamp;

const HOUR_US: u64 = 3_600_000_000;

#[derive(Clone, Copy)]
enum Step {
    Add(usize),
    Give(usize),
    Remove(usize),
    WaitHours(u64),
}

/// Takes `steps` beside host 0, which has the disk read-only. Returns the number of restrictions that are reported.
fn reports(steps: &[Step]) -> usize {
    let logins = Logins::default();
    let mut map = then(&first(), |map, origin| add_disk(map, origin, 0, lu_id(0)));
    map = then(&map, |map, origin| change::target::create(map, origin, &target(), false));
    let (mut remembered, mut now, mut found) = (Remembered::default(), START, 0);
    for step in [Step::Add(0), Step::Give(0)].iter().chain(steps) {
        let origin = crate::testing::origin(Epoch(1), now);
        let next = then(&map, |map, _| match *step {
            Step::Add(host) => change::host::add(map, &origin, &target(), &host_name(host)),
            Step::Give(host) => {
                change::lun::map(map, &origin, &mapping(&target(), Some(host), 0, host != 0), &logins)
            }
            Step::Remove(host) => change::host::remove(map, &origin, &target(), &host_name(host), true),
            Step::WaitHours(_) => Ok(Change::Already { message: String::new() }),
        });
        let (before, after) = (Access::new(&map, None), Access::new(&next, None));
        found += remembered.note_replacements(&before, &after, now).len();
        remembered.add_removals(&before, &after, now);
        remembered = Remembered::decode(remembered.version + 1, &remembered.encode()).unwrap();
        if let Step::WaitHours(hours) = step {
            now = Timestamp(now.0 + hours * HOUR_US);
        }
        map = next;
    }
    found
}

#[test]
fn replacement_is_reported_if_its_steps_are_within_a_day() {
    use Step::{Add, Give, Remove, WaitHours};
    for (hours, expected) in [(23, 1), (25, 0)] {
        assert_eq!(reports(&[Remove(0), WaitHours(hours), Add(1), Give(1)]), expected);
        assert_eq!(reports(&[Add(1), Give(1), WaitHours(hours), Remove(0)]), expected);
    }
    assert_eq!(
        reports(&[Add(1), WaitHours(1000), Remove(0), Give(1)]),
        1,
        "a spare host is new with its first disk"
    );
    assert_eq!(reports(&[Add(1), Give(1)]), 0, "the restricted host stays");
}
