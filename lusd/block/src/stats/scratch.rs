//! Records every command for the scratch disks of `lus host test`. Recording takes a lock, which other LUs never do.

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use lus_map::LuId;
use lus_map::host_test::{CommandKind, HostIo, Observations};
use lusd_scsi::{SenseData, Status, opcode};
use parking_lot::Mutex;

/// Maximum number of disks. A new one replaces the disk that has been neither used nor queried for the longest time.
const DISKS_MAX: usize = 64;
/// Maximum number of kinds of commands for each disk.
const KINDS_MAX: usize = 256;
/// Maximum number of hosts whose I/O is counted for each disk. It exceeds the size of any cluster of hosts.
const HOSTS_MAX: usize = 256;
/// A read or write extends the last busy period if it completes within this many milliseconds.
const RESOLUTION_MS: u64 = 100;
/// Number of busy periods that are kept: at least 50 s, while `lus host test` asks every second.
const PERIODS_MAX: usize = 512;
/// Mask of the SERVICE ACTION field in byte 1 of a CDB.
const SERVICE_ACTION: u8 = 0x1f;

/// The commands for all scratch disks.
#[derive(Debug, Default)]
pub struct ScratchDisks(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    /// The zero of the reported times.
    origin: Option<Instant>,
    disks: BTreeMap<LuId, Disk>,
}

#[derive(Debug, Default)]
struct Disk {
    commands: BTreeMap<CommandKind, u64>,
    omitted: u64,
    busy_ms: VecDeque<(u64, u64)>,
    hosts: BTreeMap<String, HostIo>,
    last_use_ms: u64,
}

impl Table {
    fn millis(&mut self, now: Instant) -> u64 {
        now.saturating_duration_since(*self.origin.get_or_insert(now)).as_millis() as u64
    }
}

impl ScratchDisks {
    /// Records the end of a host's command. `status` is `None` if the host has aborted it.
    pub fn record(&self, lu: LuId, host: &str, cdb: &[u8], status: Option<u8>, sense: &[u8], now: Instant) {
        let [opcode, flags, ..] = *cdb else { return };
        let has_action =
            lusd_scsi::commands().iter().any(|row| row.opcode() == opcode && row.has_service_action);
        let sense = SenseData::new(sense).filter(|_| status == Some(Status::CheckCondition as u8));
        let kind = CommandKind {
            opcode,
            action: if has_action { flags & SERVICE_ACTION } else { 0 },
            status,
            sense: sense.and_then(SenseData::codes),
        };
        let table = &mut *self.0.lock();
        let now_ms = table.millis(now);
        if table.disks.len() >= DISKS_MAX
            && !table.disks.contains_key(&lu)
            && let Some((&oldest, _)) = table.disks.iter().min_by_key(|(_, disk)| disk.last_use_ms)
        {
            table.disks.remove(&oldest);
        }
        let disk = table.disks.entry(lu).or_default();
        disk.last_use_ms = now_ms;
        if disk.commands.len() < KINDS_MAX || disk.commands.contains_key(&kind) {
            *disk.commands.entry(kind).or_default() += 1;
        } else {
            disk.omitted += 1;
        }
        if status == Some(Status::Good as u8) && opcode::is_read_or_write(cdb) {
            disk.note_busy(now_ms);
            disk.count_io(host, lusd_scsi::writes_medium(cdb));
        }
    }

    /// Returns the record of `lu`, which is empty if no host has used it here.
    pub fn observations(&self, lu: LuId, now: Instant) -> Observations {
        let table = &mut *self.0.lock();
        let now_ms = table.millis(now);
        let Some(disk) = table.disks.get_mut(&lu) else {
            return Observations { now_ms, hosts: Some(BTreeMap::new()), ..Observations::default() };
        };
        disk.last_use_ms = now_ms;
        Observations {
            now_ms,
            commands: disk.commands.iter().map(|(kind, count)| (*kind, *count)).collect(),
            omitted: disk.omitted,
            busy_ms: disk.busy_ms.iter().copied().collect(),
            hosts: Some(disk.hosts.clone()),
            ..Observations::default()
        }
    }
}

impl Disk {
    fn count_io(&mut self, host: &str, is_write: bool) {
        if self.hosts.len() < HOSTS_MAX || self.hosts.contains_key(host) {
            let io = self.hosts.entry(host.to_owned()).or_default();
            io.total += 1;
            io.writes += u64::from(is_write);
        }
    }

    fn note_busy(&mut self, now_ms: u64) {
        match self.busy_ms.back_mut() {
            // Shards read the clock before they take the lock, so times can arrive out of order.
            Some((_, last)) if now_ms <= *last + RESOLUTION_MS => *last = now_ms.max(*last),
            _ => {
                if self.busy_ms.len() == PERIODS_MAX {
                    self.busy_ms.pop_front();
                }
                self.busy_ms.push_back((now_ms, now_ms));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const HOST: &str = "web";
    const WRITE: [u8; 10] = [0x2a, 0x08, 0, 0, 0, 0, 0, 0, 1, 0];
    const GOOD: Option<u8> = Some(Status::Good as u8);

    fn lu(number: usize) -> LuId {
        LuId(uuid::Uuid::from_u128(number as u128))
    }

    #[test]
    fn only_successful_reads_and_writes_make_busy_periods() {
        let (disks, start) = (ScratchDisks::default(), Instant::now());
        let at = |ms| start + Duration::from_millis(ms);
        for ms in [0, 90, 80, 180, 2000] {
            disks.record(lu(1), HOST, &WRITE, GOOD, &[], at(ms));
        }
        disks.record(lu(1), HOST, &WRITE, Some(Status::Busy as u8), &[], at(3000));
        disks.record(lu(1), HOST, &[0xa3, 0x2a], GOOD, &[], at(3000));
        let seen = disks.observations(lu(1), at(4000));
        assert_eq!((seen.now_ms, seen.busy_ms), (4000, vec![(0, 180), (2000, 2000)]));
        let counts: Vec<_> = seen.commands.iter().map(|(it, count)| (it.opcode, it.action, *count)).collect();
        assert_eq!(counts, [(0x2a, 0, 5), (0x2a, 0, 1), (0xa3, 0x0a, 1)]);
    }

    #[test]
    fn io_is_counted_for_a_bounded_number_of_hosts() {
        let (disks, now) = (ScratchDisks::default(), Instant::now());
        disks.record(lu(1), HOST, &[0x28, 0, 0, 0, 0, 0, 0, 0, 1, 0], GOOD, &[], now);
        for number in 0..2 * HOSTS_MAX {
            disks.record(lu(1), &number.to_string(), &WRITE, GOOD, &[], now);
        }
        disks.record(lu(1), HOST, &WRITE, GOOD, &[], now);
        disks.record(lu(1), HOST, &WRITE, None, &[], now);
        let hosts = disks.observations(lu(1), now).hosts.unwrap();
        assert_eq!((hosts.len(), hosts[HOST]), (HOSTS_MAX, HostIo { total: 2, writes: 1 }));
    }

    #[test]
    fn disks_kinds_and_periods_are_bounded_and_a_queried_disk_stays() {
        let (disks, start) = (ScratchDisks::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds as u64);
        for number in 0..2 * PERIODS_MAX {
            disks.record(lu(0), HOST, &WRITE, GOOD, &[], at(number));
            disks.record(lu(0), HOST, &[number as u8, 0], None, &[], at(number));
        }
        for number in 1..2 * DISKS_MAX {
            disks.observations(lu(0), at(9000 + number));
            disks.record(lu(number), HOST, &WRITE, GOOD, &[], at(9000 + number));
        }
        let seen = disks.observations(lu(0), at(10_000));
        assert_eq!((seen.commands.len(), seen.omitted, seen.busy_ms.len()), (KINDS_MAX, 4, PERIODS_MAX));
        assert_eq!(disks.0.lock().disks.len(), DISKS_MAX);
    }
}
