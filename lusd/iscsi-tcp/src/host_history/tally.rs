//! Counts a host's incidents by kind. A command's kind is its opcode, service action, page, status and sense.

use lus_map::Timestamp;
use lusd_iscsi::pdu::RejectReason;
use lusd_iscsi::{CommandEnd, Incident, TmfFunction, TmfResponse};
use lusd_scsi::{Lun, SenseData, Status};
use serde_json::{Value, json};

/// Maximum number of kinds for each host. A new kind replaces a reject, or else the least recent kind.
const KINDS_MAX: usize = 64;

const INQUIRY: u8 = 0x12;
const RECEIVE_DIAGNOSTIC_RESULTS: u8 = 0x1c;
/// MODE SENSE (6), LOG SELECT, LOG SENSE and MODE SENSE (10), which have a page and a subpage in bytes 2 and 3.
const WITH_SUBPAGE: [u8; 4] = [0x1a, 0x4c, 0x4d, 0x5a];
/// The opcodes with a service action or mode in byte 1, including those that LUS does not implement.
const WITH_SERVICE_ACTION: [u8; 16] =
    [0x3b, 0x3c, 0x48, 0x5e, 0x5f, 0x83, 0x84, 0x94, 0x95, 0x9b, 0x9e, 0x9f, 0xa3, 0xa4, 0xa9, 0xab];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Command(FailedCommand),
    Reject(u8, RejectReason),
    TaskManagement(Option<TmfFunction>, Option<TmfResponse>),
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct FailedCommand {
    opcode: u8,
    service_action: Option<u8>,
    page: Option<u8>,
    subpage: Option<u8>,
    end: CommandEnd,
    sense: Option<[u8; 3]>,
    invalid_byte: Option<u16>,
}

#[derive(Clone)]
struct Row {
    kind: Kind,
    count: u64,
    first: Timestamp,
    last: Timestamp,
    last_lun: Option<Lun>,
}

/// The counts of one host, with the most recent kind last.
#[derive(Clone, Default)]
pub(super) struct Tally {
    rows: Vec<Row>,
    /// The number of incidents whose kind was evicted or found no room.
    pub omitted: u64,
}

impl Tally {
    pub(super) fn count(&mut self, incident: &Incident, now: Timestamp, may_evict: bool) {
        let (kind, lun) = match *incident {
            Incident::Command { lun, cdb_start, end, ref sense } => {
                (Kind::Command(FailedCommand::new(cdb_start, end, sense)), Some(lun))
            }
            Incident::Reject { opcode, reason } => (Kind::Reject(opcode, reason), None),
            Incident::TaskManagement { lun, function, response } => {
                (Kind::TaskManagement(function, response), Some(lun))
            }
        };
        let earlier = self.rows.iter().rposition(|row| row.kind == kind).map(|at| self.rows.remove(at));
        let (count, first) = earlier.map_or((1, now), |row| (row.count + 1, row.first));
        if self.rows.len() == KINDS_MAX {
            if !may_evict {
                self.omitted += 1;
                return;
            }
            // Rejects go first, so that those of a discovery session cannot take the room of commands.
            let reject = self.rows.iter().position(|row| matches!(row.kind, Kind::Reject(..)));
            self.omitted += self.rows.remove(reject.unwrap_or(0)).count;
        }
        let last_lun = lun.and_then(|lun| Lun::from_wire(lun.to_be_bytes()));
        self.rows.push(Row { kind, count, first, last: now, last_lun });
    }

    pub(super) fn to_json(&self) -> Value {
        self.rows.iter().map(Row::to_json).collect()
    }
}

fn hex(byte: u8) -> String {
    format!("{byte:#04x}")
}

impl Row {
    fn to_json(&self) -> Value {
        let mut json = match self.kind {
            Kind::Command(command) => command.to_json(),
            Kind::Reject(opcode, reason) => {
                json!({"kind": "reject", "opcode": hex(opcode), "result": format!("{reason:?}")})
            }
            Kind::TaskManagement(function, response) => json!({
                "kind": "task_management",
                "name": function.map(|function| format!("{function:?}")),
                "result": response.map_or_else(|| "Unanswered".to_owned(), |response| format!("{response:?}")),
            }),
        };
        json["count"] = json!(self.count);
        json["first"] = json!(self.first);
        json["last"] = json!(self.last);
        json["last_lun"] = json!(self.last_lun.map(Lun::number));
        json
    }
}

impl FailedCommand {
    fn new([opcode, flags, page, subpage]: [u8; 4], end: CommandEnd, sense: &[u8]) -> Self {
        let (page, subpage) = match opcode {
            // Bit 0 is EVPD or PCV.
            INQUIRY | RECEIVE_DIAGNOSTIC_RESULTS if flags & 1 != 0 => (Some(page), None),
            _ if WITH_SUBPAGE.contains(&opcode) => (Some(page & 0x3f), Some(subpage)),
            _ => (None, None),
        };
        let sense = SenseData::new(sense);
        Self {
            opcode,
            service_action: WITH_SERVICE_ACTION.contains(&opcode).then_some(flags & 0x1f),
            page,
            subpage,
            end,
            sense: sense.and_then(SenseData::codes),
            invalid_byte: sense.and_then(SenseData::field_pointer),
        }
    }

    fn to_json(self) -> Value {
        let row = lusd_scsi::commands().iter().find(|row| {
            row.opcode() == self.opcode
                && (!row.has_service_action || Some(row.service_action_code()) == self.service_action)
        });
        let result = match self.end {
            CommandEnd::Status(code) => {
                Status::from_code(code).map_or_else(|| hex(code), |status| format!("{status:?}"))
            }
            other => format!("{other:?}"),
        };
        json!({
            "kind": "command",
            "name": row.map(|row| row.name),
            "opcode": hex(self.opcode),
            "service_action": self.service_action.map(hex),
            "page": self.page.map(hex),
            "subpage": self.subpage.map(hex),
            "result": result,
            "sense": self.sense.map(|[key, asc, ascq]| format!("{key:02x}/{asc:02x}/{ascq:02x}")),
            "invalid_byte": self.invalid_byte,
        })
    }
}
