"""Compares lusd-rados with osdmaptool and crushtool on random maps."""

import collections
import ipaddress
import pathlib
import random
import re
from collections.abc import Callable
from typing import TypeVar

import qa
from ceph_release import TENTACLE
from placement import map_encoding, programs, random_crush
from placement.map_encoding import ERASURE, EXISTS, HASH_LINUX, LEGACY, MSGR2, ONE, UP, Address, Map, Osd, PgId, Pool

T = TypeVar("T")

# The first release with pg-upmap-primary.
REEF = 18
RULE_INPUTS = 48
PAUSE_READS, SORT_BITWISE = 1 << 2, 1 << 15
HASHPSPOOL, EIO, CRIMSON, EC_OPTIMIZATIONS = 1 << 0, 1 << 16, 1 << 18, 1 << 19
NO_OSD = 2**31 - 1
HARMLESS_POOL_FLAGS = (*range(1, 16), 17)

PROPERTIES = (
    *random_crush.PROPERTIES,
    *("OSD out", "OSD reweighted", "OSD down", "OSD removed", "OSD beyond max_osd", "primary affinity", "IPv6", "OSD without msgr2", "pause"),
    *("pg_num no power of two", "pgp_num no power of two", "pgp_num below pg_num", "pool without hashpspool"),
    *("rule for another pool type", "other name hash", "cache tier", "unsupported pool flag"),
    *("pg_temp", "primary_temp", "pg_upmap", "pg_upmap_items", "object in a namespace"),
    *("result: up differs from raw", "result: acting differs from up", "result: fewer OSDs than replicas", "result: no primary"),
    *("result: shard without an OSD", "result: primary is not shard 0"),
)
OPTIMIZED_PROPERTIES = ("optimized pool", "stretched optimized pool", "result: pg_temp reordered", "result: primary follows a running data shard")


class RandomMap:
    """An OSD map around a random CRUSH map. The exception tables also have entries that a monitor would remove as stale."""

    def __init__(self, rng: random.Random, release: int) -> None:
        self._rng, self._release = rng, release
        pool_ids = rng.sample([*range(1, 20), 1000, 70000], rng.randint(2, 4))
        self.crush = random_crush.RandomCrush(rng, release, pool_ids)
        self.properties = self.crush.properties
        self.unsupported: dict[int, str | None] = {}
        self.pools = {number: self._pool(number) for number in pool_ids}
        highest = self.crush.osds[-1].id
        count = highest if highest > 2 and self._maybe(0.05, "OSD beyond max_osd") else highest + rng.randint(1, 3)
        self._shares = {name: rng.choice([0, 0.1, 0.4]) for name in ("out", "reweighted", "down", "removed", "affinity")}
        self.osds = [self._osd() for _ in range(count)]

    def build(self, crush: bytes) -> Map:
        rng = self._rng

        def any_osd() -> int:
            return rng.randrange(len(self.osds))

        def any_osd_or_unknown() -> int:
            return rng.randrange(len(self.osds) + 1)

        def osd_list() -> list[int]:
            return rng.sample([*range(len(self.osds) + 1), NO_OSD], min(rng.randint(1, 4), len(self.osds)))

        # In an optimized pool, Ceph relies on an entry for each shard.
        pg_temp = self._table("pg_temp", osd_list)
        for pg in pg_temp:
            if self.pools[pg[0]].nonprimary_shards is not None:
                pg_temp[pg] = [NO_OSD if rng.random() < 0.2 else any_osd_or_unknown() for _ in range(self.pools[pg[0]].size)]

        return Map(
            fsid=rng.randbytes(16),
            epoch=rng.randrange(1, 1 << 31),
            flags=SORT_BITWISE | (PAUSE_READS if self._maybe(0.1, "pause") else 0),
            osds=self.osds,
            pools=self.pools,
            crush=crush,
            pg_temp=pg_temp,
            primary_temp=self._table("primary_temp", any_osd),
            upmap=self._table("pg_upmap", osd_list),
            upmap_items=self._table("pg_upmap_items", lambda: [(any_osd_or_unknown(), any_osd_or_unknown()) for _ in range(rng.randint(1, 6))]),
            upmap_primary=self._table("pg_upmap_primaries", any_osd_or_unknown) if self._release >= REEF else None,
        )

    def _maybe(self, probability: float, name: str) -> bool:
        happens = self._rng.random() < probability
        if happens:
            self.properties.add(name)
        return happens

    def _table(self, name: str, value: Callable[[], T]) -> dict[PgId, T]:
        share = self._rng.choice([0, 0.1, 0.4])
        pools = {number: pool for number, pool in self.pools.items() if not pool.flags & EC_OPTIMIZATIONS or pool.nonprimary_shards is not None}
        return {(number, seed): value() for number, pool in pools.items() for seed in range(pool.pg_num) if self._maybe(share, name)}

    def _pool(self, number: int) -> Pool:
        rng = self._rng
        pg_num = rng.choice([1 << rng.randint(0, 6), rng.randint(1, 100)])
        pgp_num = rng.choice([pg_num, rng.randint(1, pg_num)])
        flags = sum(1 << bit for bit in HARMLESS_POOL_FLAGS if rng.random() < 0.1) | (0 if self._maybe(0.15, "pool without hashpspool") else HASHPSPOOL)
        pool = Pool(rng.choice([1, 2, 3, 3, 3, 4, 6, 10]), rng.randrange(len(self.crush.rules)), pg_num, pgp_num, flags)
        reason = self.crush.rules[pool.rule].unsupported
        is_mismatch = self._maybe(0.04, "rule for another pool type")
        if (self.crush.rules[pool.rule].kind == "erasure") != is_mismatch:
            pool.kind = ERASURE
        if is_mismatch:
            reason = reason or "Rule"
        elif self._maybe(0.04, "other name hash"):
            pool.name_hash, reason = HASH_LINUX, "NameHash"
        elif self._maybe(0.04, "cache tier"):
            pool.tier_of, reason = 0, "Tier"
        elif self._maybe(0.04, "unsupported pool flag"):
            pool.flags, reason = flags | rng.choice([EIO, CRIMSON, EC_OPTIMIZATIONS, 1 << 40]), "PoolFlag"
        elif pool.kind == ERASURE and self._release >= TENTACLE and self._maybe(0.6, "optimized pool"):
            pool.flags, pool.nonprimary_shards = flags | EC_OPTIMIZATIONS, (1 << rng.randint(1, max(1, pool.size - 1))) - 2
            pool.is_stretched = self._maybe(0.2, "stretched optimized pool")
        self.unsupported[number] = reason
        shapes = {
            "pg_num no power of two": pg_num.bit_count() > 1,
            "pgp_num no power of two": pgp_num.bit_count() > 1,
            "pgp_num below pg_num": pgp_num < pg_num,
        }
        self.properties.update(name for name, applies in shapes.items() if applies and not reason)
        return pool

    def _osd(self) -> Osd:
        rng, shares = self._rng, self._shares
        state = 0 if self._maybe(shares["removed"] / 4, "OSD removed") else EXISTS if self._maybe(shares["down"], "OSD down") else EXISTS | UP
        reweight = 0 if self._maybe(shares["out"], "OSD out") else rng.randrange(1, ONE) if self._maybe(shares["reweighted"], "OSD reweighted") else ONE
        affinity = rng.choice([0, rng.randrange(ONE)]) if self._maybe(shares["affinity"] * 2, "primary affinity") else ONE
        ip = ipaddress.ip_address(f"2001:db8::{rng.randrange(1, 1 << 16):x}" if self._maybe(0.1, "IPv6") else f"192.0.2.{rng.randrange(256)}")
        kinds = [LEGACY] if self._maybe(0.02, "OSD without msgr2") else rng.choice([[MSGR2], [MSGR2, LEGACY], [LEGACY, MSGR2]])
        return Osd(state, reweight, affinity, [Address(kind, ip, rng.randint(6800, 7300), rng.randrange(1 << 31)) for kind in kinds])


class Comparison:
    """`counts` says how many maps had each property, and `totals` how many results were compared."""

    def __init__(self, tools: programs.CephTools, example: pathlib.Path, folder: pathlib.Path) -> None:
        self._tools, self._example = tools, example
        self._text, self._crush, self._map = (folder / name for name in ("crush.txt", "crush", "osdmap"))
        newer = {"pg_upmap_primaries": REEF, "MSR rule": random_crush.SQUID, **dict.fromkeys(OPTIMIZED_PROPERTIES, TENTACLE)}
        self.counts = dict.fromkeys((*PROPERTIES, *(name for name, release in newer.items() if tools.release >= release)), 0)
        self.totals: collections.Counter[str] = collections.Counter()

    def compare(self, seed: int) -> None:
        rng = random.Random(seed)
        made = RandomMap(rng, self._tools.release)
        self._text.write_text(made.crush.text)
        try:
            self._compare_rules(rng, made)
            self._compare_map(rng, made)
        except qa.Failed as failure:
            raise qa.Failed(f"{failure}\nThe files are in {self._map.parent}. To repeat: --seed {seed} --maps 1") from None
        for name in made.properties:
            self.counts[name] += 1

    def _compare_rules(self, rng: random.Random, made: RandomMap) -> None:
        """Compiles the CRUSH map, and tests its rules in the same run of crushtool."""
        # crushtool takes reweight values as floats. Multiples of 1/16 are exact. It skips the test if all are 0.
        reweights = [ONE, *(rng.choice([ONE, ONE, 0, rng.randrange(16) * ONE // 16]) for _ in range(made.crush.osds[-1].id))]
        reweights[made.crush.osds[0].id] = ONE
        options = [word for osd in made.crush.osds for word in ("--weight", osd.id, reweights[osd.id] / ONE)]
        replicas = rng.randint(1, 6)
        test = ("--test", "--show-mappings", "--num-rep", replicas, "--min-x", 0, "--max-x", RULE_INPUTS - 1, *options)
        lines = self._tools.run("crushtool", "--compile", self._text, "-o", self._crush, *test).splitlines()
        expected = []
        for number, rule in enumerate(made.crush.rules):
            mappings = [line for line in lines if line.startswith(f"CRUSH rule {number} ")]
            expected += [f"rule {number} unsupported {rule.unsupported}"] if rule.unsupported else mappings
            self.totals["rule results"] += 0 if rule.unsupported else len(mappings)
        programs.require_equal("a rule's result", expected, self._example, "rule", self._crush, replicas, RULE_INPUTS, len(made.crush.rules), *reweights)

    def _compare_map(self, rng: random.Random, made: RandomMap) -> None:
        osdmap = made.build(self._crush.read_bytes())
        self._map.write_bytes(map_encoding.encode(osdmap))
        output = self._tools.run("osdmaptool", self._map, "--test-map-pgs-dump-all")
        pgs = [pg for pg in programs.Pg.all_in(output) if not made.unsupported[pg.pool]]
        addresses = {number: str(each) for number, osd in enumerate(osdmap.osds) for each in osd.addresses if osd.state & UP and each.kind == MSGR2}
        expected = programs.describe(osdmap.epoch, osdmap.fsid.hex(), bool(osdmap.flags & PAUSE_READS), addresses, made.unsupported, pgs)
        programs.require_equal("the placement of PGs", expected, self._example, "show", self._map)
        self.totals["PGs"] += len(pgs)
        self.totals["erasure-coded PGs"] += sum(made.pools[pg.pool].kind == ERASURE for pg in pgs)
        for pg in pgs:
            results = {
                "up differs from raw": pg.up != pg.raw,
                "acting differs from up": pg.acting != pg.up,
                "fewer OSDs than replicas": pg.raw.count(",") + 1 < made.pools[pg.pool].size,
                "no primary": pg.acting_primary == "-1",
                "shard without an OSD": str(NO_OSD) in pg.acting,
                "primary is not shard 0": made.pools[pg.pool].kind == ERASURE and pg.acting_primary in pg.acting.strip("[]").split(",")[1:],
            }
            if made.pools[pg.pool].nonprimary_shards and (entry := osdmap.pg_temp.get((pg.pool, int(pg.seed, 16)))):
                acting, primary = [int(osd) for osd in pg.acting.strip("[]").split(",")], int(pg.acting_primary)
                results["pg_temp reordered"] = any(osd not in (stored, NO_OSD) for osd, stored in zip(acting, entry, strict=True))
                results["primary follows a running data shard"] = acting[0] == NO_OSD and acting[1] not in (NO_OSD, primary) and primary in acting
                self.totals["reordered pg_temp entries"] += results["pg_temp reordered"]
            made.properties.update(f"result: {name}" for name, applies in results.items() if applies)
        if pgs:
            self._compare_object(rng, made, rng.choice(pgs).pool)

    def _compare_object(self, rng: random.Random, made: RandomMap, pool: int) -> None:
        def text() -> str:
            return "o" + "".join(rng.choices("abcxyz0189._ é€", k=rng.randrange(40)))

        namespace, name = rng.choice(["", text()]), rng.choice([text(), f"rbd_data.{rng.getrandbits(48):x}.{rng.getrandbits(20):016x}"])
        # osdmaptool has no option for a namespace, so it gets the joined name. `--increments` asks a monitor instead.
        output = self._tools.run("osdmaptool", self._map, "--pool", pool, "--test-map-object", f"{namespace}\x1f{name}" if namespace else name)
        expected = re.findall(r"' -> (\S+) -> ", output)
        ours = qa.run([self._example, "locate", self._map, pool, namespace, name]).stdout.split()[1:]
        qa.require(ours == expected, f"object {name!r} in namespace {namespace!r}: Ceph says PG {expected}, lusd-rados {ours}")
        self.totals["objects"] += 1
        made.properties.update(["object in a namespace"] if namespace else [])
