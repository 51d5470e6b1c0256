use super::*;

const OBJECT: u64 = 4 << 20;

fn tracker() -> Arc<WriteTracker> {
    WriteTracker::new(Service::new(true, 1, 1, 1))
}

#[test]
fn change_keeps_native_reads_from_its_range_until_it_is_confirmed() {
    for change in [Change::Data, Change::Zeros, Change::Discard] {
        let writes = tracker();
        let epochs = || [0, OBJECT].map(|offset| writes.min_epoch(offset, 512));
        assert_eq!(epochs(), [Some(0); 2]);
        let end = writes.begin(change, OBJECT, 512);
        assert_eq!(epochs(), [Some(0), None]);
        end(false);
        assert_eq!(epochs(), [Some(0), None], "a failed change may have reached an OSD");
    }
}

#[test]
fn only_successful_data_lists_an_object_and_only_a_successful_discard_unlists_it() {
    let (writes, listed) = (tracker(), Arc::new(ListedObjects::new(OBJECT, OBJECT)));
    writes.listed.store(Some(listed.clone()));
    for (step, (change, has_succeeded, is_listed)) in [
        (Change::Data, false, false),
        (Change::Zeros, true, false),
        (Change::Data, true, true),
        (Change::Discard, false, true),
        (Change::Zeros, true, true),
        (Change::Discard, true, false),
    ]
    .into_iter()
    .enumerate()
    {
        writes.begin(change, 0, OBJECT)(has_succeeded);
        assert_eq!(listed.contains(0), is_listed, "step {step}");
    }
}
