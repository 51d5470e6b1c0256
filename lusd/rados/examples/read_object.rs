//! Logs in to a Ceph cluster, renews the tickets, logs in again under the same global ID, and reads one object to
//! standard output. It shows how to drive the sessions, here with blocking sockets.
//!
//! ```text
//! read_object MODE MONITOR USER KEYRING OSD OSD_ADDRESS PG HASH [NAMESPACE/]OBJECT OFFSET LENGTH
//! read_object secure 127.0.0.1:3300 client.admin ./keyring 0 127.0.0.1:6800/4711 2.6 7fc1f406 foo 0 4096
//! ```
//!
//! `ceph osd map POOL OBJECT` prints the hash, the PG and the OSD, and `ceph osd find OSD` prints its address. KEYRING is
//! `-` for a cluster without authentication.
//!
//! If `RECORD` names a file, the dialogue is written there for the tests in `tests/dialogues.rs`. The random seeds are
//! then fixed, so use it only on a throwaway cluster.

use std::error::Error;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use lusd_rados::address::{AddressType, EntityAddress};
use lusd_rados::cephx::{Method, keyring};
use lusd_rados::msgr::Mode;
use lusd_rados::pg::PgId;
use lusd_rados::{monitor, osd};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// Parses `IP:PORT` or `IP:PORT/NONCE`.
fn address(text: &str) -> Result<EntityAddress> {
    let (socket, nonce) = text.split_once('/').unwrap_or((text, "0"));
    Ok(EntityAddress { kind: AddressType::MSGR2, nonce: nonce.parse()?, socket: Some(socket.parse()?) })
}

/// The optional recording of the dialogue.
struct Recorder(Option<File>);

impl Recorder {
    fn line(&self, text: &str) -> Result<()> {
        Ok(self.0.as_ref().map_or(Ok(()), |mut file| writeln!(file, "{text}"))?)
    }

    fn bytes(&self, direction: &str, bytes: &[u8]) -> Result<()> {
        if self.0.is_none() || bytes.is_empty() {
            return Ok(());
        }
        self.line(&format!(
            "{direction} {}",
            bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>()
        ))
    }

    fn random(&self) -> Result<[u8; 32]> {
        let mut seed = [0; 32];
        if self.0.is_none() {
            File::open("/dev/urandom")?.read_exact(&mut seed)?;
        }
        Ok(seed)
    }
}

struct Socket<'a>(TcpStream, &'a Recorder);

impl<'a> Socket<'a> {
    fn connect(peer: EntityAddress, recorder: &'a Recorder) -> Result<Self> {
        let stream = TcpStream::connect(peer.socket.ok_or("blank address")?)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(Duration::from_secs(30)))?;
        Ok(Self(stream, recorder))
    }

    fn send(&mut self, output: &[u8]) -> Result<usize> {
        self.1.bytes(">", output)?;
        self.0.write_all(output)?;
        Ok(output.len())
    }

    fn receive(&mut self) -> Result<Vec<u8>> {
        let mut input = vec![0; 64 << 10];
        match self.0.read(&mut input)? {
            0 => return Err("the daemon closed the connection".into()),
            len => input.truncate(len),
        }
        self.1.bytes("<", &input)?;
        Ok(input)
    }

    /// Runs a monitor session until `select` accepts an event.
    fn wait<T>(
        &mut self,
        session: &mut monitor::Session,
        select: fn(monitor::Event) -> Option<T>,
    ) -> Result<T> {
        let mut selected = None;
        loop {
            session.consume_output(self.send(session.output())?);
            if let Some(selected) = selected {
                return Ok(selected);
            }
            session.receive(&self.receive()?, |event| {
                match &event {
                    monitor::Event::Maps { full, newest, .. } => {
                        eprintln!("{} OSD maps of {newest}", full.len())
                    }
                    event => eprintln!("{event:?}"),
                }
                selected = select(event).or(selected.take());
            })?;
        }
    }

    /// Runs an OSD session until it is ready or has a reply.
    fn wait_for_osd(&mut self, session: &mut osd::Session) -> Result<osd::Event> {
        let mut selected = None;
        loop {
            session.consume_output(self.send(session.output())?);
            if let Some(selected) = selected {
                return Ok(selected);
            }
            let input = match session.direct_buffer() {
                Some((buffer, missing)) => {
                    let start = buffer.len();
                    if (&self.0).take(missing as u64).read_to_end(buffer)? < missing {
                        return Err("the OSD closed the connection".into());
                    }
                    self.1.bytes("<", &buffer[start..])?;
                    Vec::new()
                }
                None => self.receive()?,
            };
            session.receive(&input, |event| match event {
                osd::Event::Ready | osd::Event::Reply { .. } => selected = Some(event),
                event => eprintln!("{event:?}"),
            })?;
        }
    }
}

fn main() -> Result<()> {
    use monitor::Event;

    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [mode, monitor, name, keyring, osd, osd_address, pg, hash, object, offset, len] = &arguments[..]
    else {
        return Err("usage: MODE MONITOR USER KEYRING OSD OSD_ADDRESS PG HASH OBJECT OFFSET LENGTH".into());
    };
    let modes = match mode.as_str() {
        "crc" => vec![Mode::Crc],
        "secure" => vec![Mode::Secure],
        _ => return Err("MODE is crc or secure".into()),
    };
    let key = match keyring.as_str() {
        "-" => None,
        path => Some(keyring::find(&fs::read_to_string(path)?, name)?.ok_or("the keyring lacks the user")?),
    };
    let recorder = Recorder(std::env::var_os("RECORD").map(File::create).transpose()?);
    recorder.line(&format!(
        "arguments {mode} {monitor} {name} {osd} {osd_address} {pg} {hash} {object} {offset} {len}"
    ))?;
    let nonce = u32::from_le_bytes(*recorder.random()?.first_chunk().ok_or("short seed")?) | 1;
    let tickets_of = |event| if let Event::Tickets { tickets, .. } = event { Some(tickets) } else { None };

    let peer = address(monitor)?;
    let log_in = |previous, global_seq| -> Result<_> {
        recorder.line("monitor")?;
        let (name, key, modes, random) = (name.clone(), key.clone(), modes.clone(), recorder.random()?);
        let methods = vec![Method::Cephx, Method::None];
        let params = monitor::Params { peer, name, key, methods, modes, previous, nonce, global_seq, random };
        Ok((monitor::Session::new(params), Socket::connect(peer, &recorder)?))
    };
    let (mut session, mut socket) = log_in(None, 1)?;
    let global_id = socket.wait(&mut session, tickets_of)?.global_id();
    recorder.line("renew_tickets")?;
    session.renew_tickets();
    socket.wait(&mut session, tickets_of)?;
    recorder.line("keepalive")?;
    session.keepalive();
    socket.wait(&mut session, |event| (event == Event::KeepaliveAck).then_some(()))?;
    drop(socket);

    let (mut session, mut socket) = log_in(session.identity(), 2)?;
    recorder.line("subscribe_osdmap")?;
    session.subscribe_osdmap(0);
    socket.wait(&mut session, |event| matches!(event, Event::Maps { .. }).then_some(()))?;
    recorder.line("request_newest_epoch")?;
    session.request_newest_epoch();
    let epoch_of = |event| if let Event::NewestEpoch { epoch, .. } = event { Some(epoch) } else { None };
    let epoch = socket.wait(&mut session, epoch_of)?;
    recorder.line("renew_tickets")?;
    session.renew_tickets();
    let tickets = socket.wait(&mut session, tickets_of)?;
    if tickets.global_id() != global_id {
        return Err("the global ID changed".into());
    }

    let peer = address(osd_address)?;
    let mut socket = Socket::connect(peer, &recorder)?;
    let own = Some(SocketAddr::new(socket.0.local_addr()?.ip(), 0));
    let own_addresses =
        [AddressType::ANY, AddressType::MSGR2].map(|kind| EntityAddress { kind, nonce, socket: own });
    let (osd, random) = (osd.parse()?, recorder.random()?);
    recorder.line("osd")?;
    let mut session =
        osd::Session::new(osd::Params { peer, osd, own_addresses, global_seq: 3, modes, tickets, random });
    socket.wait_for_osd(&mut session)?;
    eprintln!("osd.{osd} is ready: {:?}", session.mode());

    let (pool, seed) = pg.split_once('.').ok_or("PG is POOL.SEED")?;
    let (namespace, object) = object.split_once('/').unwrap_or(("", object));
    let read = osd::Read {
        tid: 1,
        epoch,
        pg: PgId { pool: pool.parse()?, seed: u32::from_str_radix(seed, 16)? },
        shard: None,
        hash: u32::from_str_radix(hash, 16)?,
        namespace: namespace.as_bytes(),
        object: object.as_bytes(),
        offset: offset.parse()?,
        len: len.parse()?,
    };
    recorder.line("send_read")?;
    if !session.send_read(&read) {
        return Err("the length or the name is out of range".into());
    }
    match socket.wait_for_osd(&mut session)? {
        osd::Event::Reply { result: 0, data, .. } => Ok(io::stdout().write_all(&data)?),
        other => Err(format!("{other:?}").into()),
    }
}
