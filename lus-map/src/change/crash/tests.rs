use super::*;
use crate::change::lu::{self, AddLu};
use crate::health::health;
use crate::model::{Backend, DaemonInstance};
use crate::ok_to_stop::{Obstacle, UnresponsiveDaemons, obstacles};
use crate::testing::{START, id, led_by, map_of, origin, registered, start};

/// A map and a clock. A crashed daemon restarts at once.
#[derive(Clone)]
struct Site {
    map: LusMap,
    now: Timestamp,
}

impl Site {
    fn new(daemons: &[&str], lus: u128) -> Self {
        let mut site = Self { map: led_by(&map_of(daemons), "a"), now: START };
        for n in 0..lus {
            let Ok(LuName::Rbd(image)) = format!("rbd/d{n}").parse() else { unreachable!() };
            let request = AddLu::new(lu_id(n), Backend::Rbd { image, image_id: format!("id{n}") });
            site.change(0, |map, origin| lu::add(map, origin, &request));
        }
        site
    }

    fn change(
        &mut self,
        after_s: u64,
        request: impl FnOnce(&LusMap, &Origin) -> Result<Change, Refusal>,
    ) -> bool {
        self.now.0 += after_s * 1_000_000;
        let change = request(&self.map, &origin(self.map.epoch().next(), self.now)).unwrap();
        let Change::Make { increment, .. } = change else { return false };
        self.map = self.map.apply(&increment).unwrap();
        true
    }

    fn evidence(&self, daemon: &str) -> Evidence {
        let up_from = start(&self.map, daemon).up_from.0;
        Evidence { fsid: 1, up_from, version: "1".to_owned(), when: self.now.0, ..Evidence::default() }
    }

    fn crash(&mut self, daemon: &str, fill: impl FnOnce(&mut Evidence)) {
        let mut evidence = self.evidence(daemon);
        fill(&mut evidence);
        assert!(self.change(5, |map, origin| record(map, origin, &id(daemon), &evidence)));
        self.map = registered(&self.map, daemon, format!("10.0.1.1:0/{}", self.map.epoch()).parse().unwrap());
    }

    fn crash_in_call(&mut self, daemon: &str) {
        self.crash(daemon, |evidence| evidence.lu = Some(0));
    }

    /// Starts daemon a, whose LUs are all busy. It crashes `latency` after it has opened an LU in `bad`, or after its
    /// start if `bad` is empty. Returns false if it survives.
    fn run(&mut self, bad: &[u128], latency: Duration) -> bool {
        let (map, interval) = (self.map.clone(), self.map.batch_interval());
        let served = map.lus().map(|lu| lu.id).filter(|lu| !map.is_suspended(lu));
        let (waiting, lus): (Vec<_>, Vec<_>) = served.partition(|lu| map.needs_batch(&id("a"), lu));
        let mut opens = vec![(Duration::ZERO, lus, false)];
        for batch in map.batches(&waiting) {
            opens.push((opens.last().unwrap().0 + interval + batch.delay, batch.lus, batch.is_trial));
        }
        let first =
            opens.iter().find(|(_, lus, _)| bad.is_empty() || bad.iter().any(|n| lus.contains(&lu_id(*n))));
        let Some(end) = first.map(|(at, ..)| *at + latency) else { return false };
        self.crash("a", |evidence| {
            for (at, lus, is_trial) in opens {
                let lus = lus.iter().map(|lu| lu.0.as_u128());
                let activity = if at <= end { Activity::Busy } else { Activity::Waiting };
                evidence.lus.extend(lus.clone().map(|lu| (lu, activity)));
                if !at.is_zero() && (at..at + 2 * interval).contains(&end) {
                    (evidence.batch, evidence.is_trial) = (lus.collect(), is_trial);
                }
            }
        });
        true
    }

    fn crashes(&mut self, bad: &[u128], latency_s: u64) -> usize {
        (0..40).take_while(|_| self.run(bad, Duration::from_secs(latency_s))).count()
    }

    fn expire(&mut self, after_s: u64, version: Option<&str>) {
        self.expire_on("a", after_s, version);
    }

    /// Runs the expiry on a daemon that starts now, and sees the map for `after_s`.
    fn expire_on(&mut self, daemon: &str, after_s: u64, version: Option<&str>) -> bool {
        let mut ages = Ages::default();
        ages.advance(&self.map, Duration::ZERO);
        ages.advance(&self.map, Duration::from_secs(after_s));
        self.change(after_s, |map, origin| expire(map, origin, &id(daemon), version, &ages))
    }

    fn suspended(&self) -> Vec<u128> {
        self.map.suspended().map(|lu| lu.0.as_u128()).collect()
    }

    fn assert_health(&self, text: &str) {
        let shown: String = health(&self.map, [], self.now).iter().map(ToString::to_string).collect();
        assert!(shown.contains(text), "{shown}");
    }
}

#[test]
fn search_finds_one_of_1000_busy_lus_on_a_single_daemon_within_9_crashes() {
    let site = Site::new(&["a"], 1000);
    for bad in [0, 1, 249, 250, 617, 999] {
        let mut site = site.clone();
        assert!(site.crashes(&[bad], 0) <= 9);
        assert_eq!(site.suspended(), [bad]);
        site.expire(600, Some("1"));
        assert_eq!(
            (site.crashes(&[bad], 0), site.suspended()),
            (1, vec![bad]),
            "a retry needs no new search"
        );
    }
}

#[test]
fn search_finds_several_lus_and_one_that_crashes_late() {
    let site = Site::new(&["a"], 100);
    for (bad, latency_s) in [(&[3, 4][..], 0), (&[0, 99], 0), (&[10, 50, 90], 0), (&[42], 4), (&[7], 9)] {
        let mut site = site.clone();
        assert!(site.crashes(bad, latency_s) <= 30, "{bad:?}");
        assert_eq!(site.suspended(), bad);
    }
}

#[test]
fn crashes_at_a_fixed_time_after_the_start_suspend_nothing_and_the_search_gives_up() {
    for (lus, latency_s) in
        [1, 20].into_iter().flat_map(|lus| [0, 3, 6, 11, 14, 25, 45, 90].map(|s| (lus, s)))
    {
        let mut site = Site::new(&["a"], lus);
        site.crashes(&[], latency_s);
        assert!(site.suspended().is_empty(), "{lus} LUs, {latency_s} s");
        assert!(!site.map.lus().any(|lu| site.map.needs_batch(&id("a"), &lu.id)));
    }
}

#[test]
fn searches_suspend_at_most_four_lus() {
    let mut site = Site::new(&["a"], 6);
    site.crashes(&[0, 1, 2, 3, 4, 5], 0);
    assert_eq!(site.suspended().len(), 4);
}

#[test]
fn crashes_of_one_daemon_only_move_the_lu_until_another_daemon_crashes_too() {
    let mut site = Site::new(&["a", "b"], 1);
    let owner = |site: &Site| site.map.placement(&lu_id(0)).unwrap().owner.to_string();
    let first = owner(&site);
    for _ in 0..3 {
        site.crash_in_call(&first);
        site.crash(&first, |evidence| evidence.lus = vec![(0, Activity::Busy)]);
    }
    let second = owner(&site);
    assert!(first != second && site.suspended().is_empty() && !site.map.needs_batch(&id(&second), &lu_id(0)));
    site.assert_health(&format!("only lus.{first} has crashed"));
    site.crash_in_call(&second);
    site.assert_health("lus lu resume rbd/d0");
}

#[test]
fn crashes_in_a_connection_or_in_other_code_start_no_search() {
    let mut site = Site::new(&["a"], 1);
    for host in [None, None, "192.0.2.7".parse().ok(), "192.0.2.7".parse().ok()] {
        site.crash("a", |it| {
            (it.host, it.is_own_panic, it.lus) = (host, host.is_none(), vec![(0, Activity::Busy)])
        });
    }
    assert!(!site.map.needs_batch(&id("a"), &lu_id(0)));
    site.assert_health("host at 192.0.2.7");
}

#[test]
fn repeated_old_and_foreign_reports_do_not_count() {
    let mut site = Site::new(&["a"], 1);
    let valid = Evidence { lu: Some(0), ..site.evidence("a") };
    let reports = [
        Evidence { fsid: 2, ..valid.clone() },
        Evidence { up_from: 99, ..valid.clone() },
        Evidence { when: 0, ..valid.clone() },
        valid.clone(),
        valid,
    ];
    let counted = reports.map(|it| site.change(0, |map, origin| record(map, origin, &id("a"), &it)));
    assert_eq!(counted, [false, false, false, true, false]);
    assert!(site.suspended().is_empty());
}

#[test]
fn suspensions_double_up_to_a_day_and_leave_no_trace() {
    let mut site = Site::new(&["a"], 1);
    site.crash_in_call("a");
    for minutes in [10, 20, 40, 80, 160, 320, 640, 1280, 1440, 1440] {
        site.crash_in_call("a");
        site.expire(minutes * 60 - 1, Some("1"));
        assert_eq!(site.suspended(), [0]);
        site.expire(1, Some("1"));
        assert!(site.suspended().is_empty());
    }
    site.expire(86_400, Some("1"));
    assert_eq!(site.map.raw(&Key::Suspensions), None);
}

#[test]
fn wrong_clock_neither_shortens_nor_prolongs_a_search_or_a_suspension() {
    for skew_s in [-200_000, -400, 400, 200_000] {
        let mut site = Site::new(&["a"], 2);
        let rounds = |site: &Site| site.map.crash_state().unwrap().rounds;
        site.crash_in_call("a");
        site.crash_in_call("a");
        site.crash("a", |it| it.lus = vec![(1, Activity::Busy)]);
        site.map = registered(&site.map, "b", "10.0.2.1:0/1".parse().unwrap());
        site.now.0 = site.now.0.saturating_add_signed(skew_s * 1_000_000);

        let mut crashed = site.clone();
        crashed.crash("b", |it| it.lus = vec![(1, Activity::Busy)]);
        assert_eq!(rounds(&crashed), 2);

        assert!(!site.expire_on("b", 299, Some("1")));
        site.expire_on("b", 599, Some("1"));
        assert_eq!((rounds(&site), site.suspended()), (0, vec![0]));
        site.expire_on("b", 600, Some("1"));
        assert!(site.suspended().is_empty());
    }
}

#[test]
fn old_owner_of_a_suspended_lu_is_reported_and_may_stop_after_a_resume() {
    let mut site = Site::new(&["a"], 1);
    site.crash_in_call("a");
    site.crash_in_call("a");
    site.map = registered(&site.map, "b", "10.0.2.1:0/1".parse().unwrap());
    let name = site.map.lu(&lu_id(0)).unwrap().name();
    let is_refused = |site: &Site| {
        obstacles(&site.map, &[id("a")], &UnresponsiveDaemons::default(), site.now)
            .contains(&Obstacle::Suspended(name.clone()))
    };
    for (version, is_old) in [("0.8.0", false), ("0.10.0", false), ("0.7.0", true)] {
        site.change(1, |map, origin| {
            let mut draft = Draft::new(map, origin);
            draft.put(&DaemonInstance {
                version: version.to_owned(),
                ..map.daemon(&id("a")).unwrap().clone()
            });
            draft.finish(String::new(), String::new())
        });
        assert_eq!(is_refused(&site), is_old, "{version}");
    }
    site.assert_health("lus.a runs version 0.7.0 and still opens it");
    site.change(1, |map, origin| resume(map, origin, &name));
    assert!(!is_refused(&site));
}

#[test]
fn health_tells_hangs_from_crashes() {
    let mut site = Site::new(&["a"], 1);
    for _ in 0..2 {
        site.crash("a", |evidence| (evidence.is_hang, evidence.lus) = (true, vec![(0, Activity::Busy)]));
    }
    site.assert_health("2 hangs have no known cause");
    site.assert_health("candidates: rbd/d0");
    site.crash("a", |_| {});
    site.assert_health("3 crashes and hangs have no known cause");
}

#[test]
fn evidence_that_version_0_8_has_saved_is_a_crash() {
    let saved = r#"{"fsid":1,"up_from":2,"version":"0.8.0","when":3,"report":null,"lu":4,"host":null,
        "is_own_panic":false,"lus":[[4,"Busy"]],"batch":[],"is_trial":false}"#;
    assert!(!serde_json::from_str::<Evidence>(saved).unwrap().is_hang);
}

#[test]
fn each_new_version_is_tried_once() {
    let mut site = Site::new(&["a"], 1);
    site.crash_in_call("a");
    site.crash_in_call("a");
    site.expire(1, Some("2"));
    assert!(site.suspended().is_empty());
    site.crash("a", |evidence| (evidence.lu, evidence.version) = (Some(0), "2".to_owned()));
    site.expire(1, Some("1"));
    site.expire(1, Some("2"));
    assert_eq!(site.suspended(), [0]);
    site.expire(1, None);
    assert!(site.suspended().is_empty());
}
