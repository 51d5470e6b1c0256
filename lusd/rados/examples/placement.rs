//! Prints the placement that this crate computes from map files. `qa/checks/placement` compares it with Ceph's.
#![expect(clippy::print_stdout, reason = "a command-line tool")]

#[path = "../tests/placement/describe.rs"]
mod describe;

use std::error::Error;
use std::process::ExitCode;

use lusd_rados::crush::CrushMap;
use lusd_rados::osdmap::OsdMap;

const USAGE: &str = "\
usage: placement show MAP                              addresses, and the OSDs of every PG
       placement locate MAP POOL NAMESPACE NAME...     each object's hash and PG
       placement shards MAP POOL                       each PG with the shard of its primary
       placement rule CRUSH REPLICAS INPUTS RULES REWEIGHT...
                                                       the rules below RULES for the inputs below INPUTS,
                                                       with one reweight value (0 to 65536) for each OSD
       placement replay MAP [INCREMENT MAP]...         fails unless each increment leads to the map after it";

type Outcome<T = ()> = Result<T, Box<dyn Error>>;

fn main() -> ExitCode {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let arguments: Vec<_> = arguments.iter().map(String::as_str).collect();
    let outcome = match arguments[..] {
        ["show", map] => {
            read(map, OsdMap::decode).map(|map| println!("{}", describe::describe(&map).join("\n")))
        }
        ["locate", map, pool, namespace, ref names @ ..] => locate(map, pool, namespace, names),
        ["shards", map, pool] => shards(map, pool),
        ["rule", crush, replicas, inputs, rules, ref reweights @ ..] => {
            rule(crush, replicas, inputs, rules, reweights)
        }
        ["replay", first, ref steps @ ..] if steps.len() % 2 == 0 => replay(first, steps),
        _ => Err(USAGE.into()),
    };
    outcome.inspect_err(|error| eprintln!("{error}")).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

fn read<T, E: Error>(path: &str, decode: impl FnOnce(&[u8]) -> Result<T, E>) -> Outcome<T> {
    let bytes = std::fs::read(path).map_err(|error| format!("{path}: {error}"))?;
    Ok(decode(&bytes).map_err(|error| format!("{path}: {error}"))?)
}

fn locate(map: &str, pool: &str, namespace: &str, names: &[&str]) -> Outcome {
    let map = read(map, OsdMap::decode)?;
    let pool = map.pool(pool.parse()?)?;
    for name in names {
        let location = pool.locate(namespace.as_bytes(), name.as_bytes());
        println!("{:x} {}", location.hash, location.pg);
    }
    Ok(())
}

fn shards(map: &str, pool: &str) -> Outcome {
    println!("{}", describe::primary_shards(&read(map, OsdMap::decode)?, pool.parse()?).join(" "));
    Ok(())
}

/// Prints the lines of `crushtool --test --show-mappings`, which uses the weight set of pool 0.
fn rule(crush: &str, replicas: &str, inputs: &str, rules: &str, reweights: &[&str]) -> Outcome {
    let (crush, replicas) = (read(crush, CrushMap::decode)?, replicas.parse()?);
    let reweights: Vec<u32> = reweights.iter().map(|text| text.parse()).collect::<Result<_, _>>()?;
    let reweight = |osd| reweights.get(osd as usize).copied().unwrap_or(0);
    for rule in 0..rules.parse()? {
        if let Err(why) = crush.check_rule(rule, replicas) {
            println!("rule {rule} unsupported {why:?}");
            continue;
        }
        for input in 0..inputs.parse()? {
            let osds = crush.place(rule, replicas, 0, input, &reweight)?;
            println!("CRUSH rule {rule} x {input} {}", describe::list(&osds));
        }
    }
    Ok(())
}

fn replay(first: &str, steps: &[&str]) -> Outcome {
    let mut built = read(first, OsdMap::decode)?;
    for step in steps.chunks_exact(2) {
        built = read(step[0], |increment| built.apply(increment))?;
        let full = read(step[1], OsdMap::decode)?;
        if built != full {
            return Err(format!(
                "{} does not lead to {}\nbuilt: {built:?}\nfull: {full:?}",
                step[0], step[1]
            )
            .into());
        }
    }
    println!("{} increments lead to the full maps", steps.len() / 2);
    Ok(())
}
