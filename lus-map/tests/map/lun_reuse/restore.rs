//! Tests that restoring the map never puts a different disk at a LUN that a host knows.

use lus_map::backup::{Backup, RestoreDestination};
use lus_map::change::restore::{Withheld, conflicts, protect_luns};
use proptest::sample::Index;
use proptest::test_runner::RngSeed;

use super::*;

impl Site {
    /// Restores `backup`, and quarantines the LUNs that hosts know. Normally the restore command quarantines them, but
    /// if the current map is lost (`is_lost`), a daemon does.
    fn restore(&mut self, backup: &LusMap, is_lost: bool) {
        let (before, logins) = (self.map().clone(), self.logins.clone());
        let epoch = before.epoch();
        let origin = Origin::new(Uuid::from_u128(epoch.next().0.into()), Timestamp(epoch.next().0), "test");
        let there =
            RestoreDestination { fsid: before.fsid(), map: Some(&before).filter(|_| !is_lost), epoch };
        let (map, _) = Backup::new(backup.clone(), 0).restored(&there, &origin).unwrap();
        self.maps.push(if is_lost {
            map
        } else {
            map.with_protected_luns(&before, &logins, &origin).unwrap()
        });
        // Repeat `protect_luns` until it changes nothing, as daemons do after a restore. Unless the previous map was
        // lost, the restore has already quarantined the LUNs, so the first call must change nothing.
        for step in 0.. {
            let count = self.maps.len();
            self.change(|map, origin| protect_luns(map, origin, &before, &logins)).unwrap();
            if self.maps.len() == count {
                break;
            }
            assert!(is_lost && step < 100, "numbers were left to protect in step {step}");
        }
        assert_eq!(self.map().check(), Ok(()));
        assert!(conflicts(self.map(), &before, &logins).is_empty());
        (0..2).for_each(|daemon| self.act(&Act::Restart(daemon)).unwrap());
    }

    fn play(&mut self, acts: &[Act]) {
        acts.iter().for_each(|act| self.act(act).unwrap());
    }

    /// The LUNs that `host` sees at `target`, each as its number and LU name, such as `0 null:n1`.
    fn luns(&self, target: u8, host: u8) -> Vec<String> {
        let (target, host) = (target_name(target), host_name(host));
        self.map().view(&target, &host).map(|(lun, lu)| format!("{lun} {}", lu.name())).collect()
    }
}

fn map(target: u8, lu: u8, lun: Option<u8>, host: Option<u8>) -> Act {
    Act::Map { target, lu, lun, host, deleted: false }
}

/// The actions that end the quarantine of each LUN at which no host remembers a disk: both daemons apply the newest map
/// and report their hosts' logins, and then the LUNs are released.
const RELEASE: [Act; 5] =
    [Act::Follow(0, 255), Act::Follow(1, 255), Act::List(0), Act::List(1), Act::Release];

fn login(target: u8, host: u8) -> [Act; 2] {
    [Act::Follow(0, 255), Act::Login { host, target, daemon: 0 }]
}

#[test]
fn map_restore_omits_a_lun_only_if_a_logged_in_host_has_seen_another_disk_at_that_lun() {
    for (is_lost, is_logged_in) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut site = Site::new();
        site.play(&[map(0, 0, Some(0), None), map(0, 2, Some(1), None)]);
        let backup = site.map().clone();
        site.play(&[Act::Unmap { target: 0, lu: 0, host: None }]);
        site.play(&RELEASE);
        site.play(&[map(0, 1, Some(0), None)]);
        if is_logged_in {
            site.play(&login(0, 0));
        }
        site.restore(&backup, is_lost);
        assert_eq!(site.luns(0, 0), ["0 null:n0", "1 null:n2"][usize::from(is_logged_in)..]);
    }
}

#[test]
fn lun_missing_from_the_restored_backup_stays_quarantined_until_the_host_logs_out() {
    let mut site = Site::new();
    let backup = site.map().clone();
    site.play(&[map(0, 0, Some(0), None)]);
    site.play(&login(0, 0));
    site.restore(&backup, false);
    site.play(&RELEASE);
    site.play(&[map(0, 1, Some(0), None), map(0, 2, None, None)]);
    assert_eq!(site.luns(0, 0), ["1 null:n2"]);

    site.play(&login(0, 0));
    site.play(&[Act::Logout { host: 0, target: 0, daemon: 0 }]);
    site.play(&RELEASE);
    site.play(&[map(0, 1, Some(0), None)]);
    assert_eq!(site.luns(0, 0), ["0 null:n1", "1 null:n2"]);
}

#[test]
fn restore_drops_a_host_groups_lun_for_all_members_and_only_them_if_one_saw_another_disk_there() {
    let mut site = Site::new();
    let map_group = Act::MapGroup { group: 0, lu: 0, lun: Some(0), deleted: false };
    site.play(&[Act::Join(0, 0, false), Act::Join(0, 1, false), map_group, map(1, 3, Some(0), Some(2))]);
    let backup = site.map().clone();
    site.play(&[Act::UnmapGroup(0, 0), Act::Leave(0, 0)]);
    site.play(&RELEASE);
    site.play(&[map(1, 1, Some(0), Some(0))]);
    site.play(&login(1, 0));
    assert_eq!(site.luns(1, 0), ["0 null:n1"]);
    site.restore(&backup, false);
    assert_eq!([0, 1, 2].map(|host| site.luns(1, host).join(",")), ["", "", "0 null:n3"]);
    assert!(site.map().group(&target_name(1), &group_name(0)).unwrap().luns.is_empty());
}

#[test]
fn withheld_lun_is_never_released_and_is_refused_while_any_host_is_logged_in() {
    let mut site = Site::new();
    site.play(&[map(0, 0, Some(0), None)]);
    site.withhold(true);
    site.play(&RELEASE);
    site.play(&[map(0, 1, None, None)]);
    site.play(&login(0, 0));
    site.play(&[map(0, 0, Some(0), None)]);
    assert_eq!(site.luns(0, 0), ["1 null:n1"]);
    site.play(&[Act::Logout { host: 0, target: 0, daemon: 0 }, map(0, 0, Some(0), None)]);
    assert_eq!(site.luns(0, 0), ["0 null:n0", "1 null:n1"]);
}

impl Site {
    /// Withholds the only mapping of the map, as a restore after a loss does.
    fn withhold(&mut self, has_ended: bool) {
        let key = self.map().all_luns().next().unwrap().key();
        let origin = Origin::new(Uuid::from_u128(99), Timestamp(99), "test");
        let without = self.map().clone().without_luns(&[Withheld { key, has_ended }], &origin).unwrap();
        *self.maps.last_mut().unwrap() = without;
    }
}

#[test]
fn disk_returns_to_a_withheld_number_only_if_that_is_named() {
    let mut site = Site::new();
    site.play(&[map(0, 0, Some(0), None)]);
    site.withhold(false);
    site.play(&[map(0, 0, None, None)]);
    assert_eq!(site.luns(0, 0), ["1 null:n0"]);
}

#[test]
fn repeated_restore_keeps_the_finding_that_a_withheld_mapping_has_ended() {
    let [mut first, mut second] = [false, true].map(|has_ended| {
        let mut site = Site::new();
        site.play(&[map(0, 0, Some(0), None)]);
        site.withhold(has_ended);
        site
    });
    let before = first.maps.pop().unwrap();
    second.play(&[map(0, 1, Some(1), None)]);
    let origin = Origin::new(Uuid::from_u128(99), Timestamp(99), "test");
    let key = before.all_quarantined_luns().next().unwrap().key();
    let restored = second.map().clone().without_luns(&[Withheld { key, has_ended: true }], &origin).unwrap();
    let restored = restored.with_protected_luns(&before, &Logins::default(), &origin).unwrap();
    assert!(restored.all_quarantined_luns().next().unwrap().lu.0.is_nil());
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 200, rng_seed: RngSeed::Fixed(33), failure_persistence: None, ..ProptestConfig::default()
    })]

    #[test]
    fn restore_never_shows_a_host_a_different_disk_at_a_lun_that_it_knows(
        rounds in proptest::collection::vec((proptest::collection::vec(act(), 1..60), any::<Index>(), any::<bool>()), 1..4),
    ) {
        let mut site = Site::new();
        let mut backups = vec![site.map().clone()];
        for (acts, backup, is_lost) in &rounds {
            for act in acts {
                site.act(act)?;
                backups.push(site.map().clone());
            }
            site.restore(backup.get(&backups), *is_lost);
            // The hosts reconnect and remember their old disks. Each login checks that no known LUN has changed its
            // disk.
            for (target, host, daemon) in site.disks.keys().cloned().collect::<Vec<_>>() {
                let target = (0..2).find(|n| target_name(*n) == target).unwrap();
                let host = (0..3).find(|n| host_name(*n) == host).unwrap();
                site.act(&Act::Login { host, target, daemon })?;
            }
        }
    }
}
