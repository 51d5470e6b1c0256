"""Random CRUSH maps, as text for `crushtool --compile`."""

import dataclasses
import itertools
import random

LEVELS = ("osd", "host", "rack", "root")
OSD, HOST, RACK, ROOT = range(4)
CLASSES = ("hdd", "ssd")
DEFAULT_WEIGHT_SET = 2**64 - 1
# The first release with MSR rules.
SQUID = 19

TUNABLES = ("choose_local_tries", "choose_local_fallback_tries", "choose_total_tries", "chooseleaf_descend_once", "chooseleaf_vary_r", "chooseleaf_stable")
PROFILES = {"argonaut": (2, 5, 19, 0, 0, 0), "bobtail": (0, 0, 50, 1, 0, 0), "firefly": (0, 0, 50, 1, 1, 0), "jewel": (0, 0, 50, 1, 1, 1)}
# The steps that override a tunable, and the highest value that is drawn for each.
OVERRIDES = {
    "set_choose_tries": 30,
    "set_chooseleaf_tries": 5,
    "set_choose_local_tries": 3,
    "set_choose_local_fallback_tries": 3,
    "set_chooseleaf_vary_r": 4,
    "set_chooseleaf_stable": 1,
}
# Every property must occur in a run of the check.
PROPERTIES = (
    *(f"tunables {name}" for name in (*PROFILES, "mixed")),
    *("straw buckets", "straw2 buckets", "empty bucket", "OSD beside buckets", "CRUSH weight 0"),
    *("rule with a class", "rule with two choose steps", "rule with two takes", "rule with set steps", "rule with a relative count"),
    *("default weight set", "weight set of a pool", "weight set with positions", "weight set with IDs"),
    *("indep rule", "uniform bucket", "list bucket", "tree bucket"),
)


@dataclasses.dataclass
class Node:
    """An OSD or a bucket. `copies` has the ID of a bucket's copy for each device class."""

    id: int
    level: int
    weight: float
    algorithm: str = ""
    device_class: str | None = None
    children: list["Node"] = dataclasses.field(default_factory=list)
    copies: dict[str, int] = dataclasses.field(default_factory=dict)

    @property
    def name(self) -> str:
        return f"osd.{self.id}" if self.level == OSD else f"{LEVELS[self.level]}{-self.id}"


@dataclasses.dataclass
class Rule:
    """`unsupported` is the reason that lusd-rados must give."""

    steps: list[str]
    kind: str = "replicated"
    unsupported: str | None = None


class RandomCrush:
    """A hierarchy with rules and weight sets. `properties` names the features that it has."""

    def __init__(self, rng: random.Random, release: int, pools: list[int]) -> None:
        self._rng, self._release = rng, release
        self.properties: set[str] = set()
        self.osds: list[Node] = []
        self._buckets: list[Node] = []
        self._bucket_ids = itertools.count(-1, -rng.randint(1, 2))
        self._algorithms = rng.choice([["straw2"], ["straw2"], ["straw"], ["straw", "straw2"]])
        self._has_classes = rng.random() < 0.5
        self._has_racks = rng.random() < 0.5
        self._width = rng.choice([2, 4, 4, 6])
        self._roots = [self._subtree(ROOT) for _ in range(rng.choice([1, 1, 2]))]
        self._classes = sorted({osd.device_class for osd in self.osds if osd.device_class})
        self.rules = [self._rule() for _ in range(rng.randint(2, 4))] + self._unsupported_rules()
        rng.shuffle(self.rules)
        for bucket in self._buckets:
            bucket.copies = {name: next(self._bucket_ids) for name in self._classes}
        sections = [self._tunables(), self._hierarchy(), *(self._rule_text(*entry) for entry in enumerate(self.rules)), self._weight_sets(pools)]
        self.text = "".join(f"{line}\n" for section in sections for line in section)

    def _maybe(self, probability: float, name: str) -> bool:
        happens = self._rng.random() < probability
        if happens:
            self.properties.add(name)
        return happens

    def _weight(self) -> float:
        return 0 if self._maybe(0.03, "CRUSH weight 0") else self._rng.choice([1, 1, self._rng.uniform(0.001, 20)])

    def _osd(self, weight: float, device_class: str | None) -> Node:
        # Some IDs stay unused.
        number = (self.osds[-1].id if self.osds else -1) + self._rng.choice([1] * 9 + [2])
        self.osds.append(Node(number, OSD, weight, device_class=device_class))
        return self.osds[-1]

    def _bucket(self, level: int, algorithm: str, children: list[Node]) -> Node:
        self._buckets.append(Node(next(self._bucket_ids), level, sum(child.weight for child in children), algorithm, children=children))
        return self._buckets[-1]

    def _subtree(self, level: int) -> Node:
        rng = self._rng
        if level == OSD:
            return self._osd(self._weight(), rng.choice(CLASSES) if self._has_classes else None)
        below = HOST if level == ROOT and not self._has_racks else level - 1
        empty = level == HOST and bool(self.osds) and self._maybe(0.03, "empty bucket")
        children = [] if empty else [self._subtree(below) for _ in range(rng.randint(1, self._width))]
        if below != OSD and self._maybe(0.05, "OSD beside buckets"):
            children.append(self._subtree(OSD))
        rng.shuffle(children)
        algorithm = rng.choice(self._algorithms)
        self.properties.add(f"{algorithm} buckets")
        bucket = self._bucket(level, algorithm, children)
        # An empty bucket is drawn only if its parent still gives it a weight.
        bucket.weight = bucket.weight or 1
        return bucket

    def _rule(self) -> Rule:
        rng, steps = self._rng, []
        kind = rng.choice(["replicated", "erasure"])

        def mode() -> str:
            return "indep" if self._maybe(0.9 if kind == "erasure" else 0.1, "indep rule") else "firstn"

        for _ in range(2 if self._maybe(0.2, "rule with two takes") else 1):
            with_class = bool(self._classes) and self._maybe(0.6, "rule with a class")
            steps.append(f"take {rng.choice(self._roots).name}" + (f" class {rng.choice(self._classes)}" if with_class else ""))
            top = RACK if self._has_racks else HOST
            if self._maybe(0.3, "rule with two choose steps"):
                top = rng.randint(HOST, top)
                steps.append(f"choose {mode()} {self._count()} type {LEVELS[top]}")
                top -= 1
            level = rng.randint(OSD, top)
            steps += [f"{rng.choice(['choose', 'chooseleaf']) if level == OSD else 'chooseleaf'} {mode()} {self._count()} type {LEVELS[level]}", "emit"]
        if self._maybe(0.3, "rule with set steps"):
            for name in rng.sample(sorted(OVERRIDES), rng.randint(1, 4)):
                steps.insert(rng.choice([0, rng.randrange(len(steps))]), f"{name} {rng.randint(0, OVERRIDES[name])}")
        return Rule(steps, kind)

    def _count(self) -> int:
        return -self._rng.randint(1, 2) if self._maybe(0.1, "rule with a relative count") else self._rng.choice([0, 0, 0, 1, 2, 3, 7])

    def _unsupported_rules(self) -> list[Rule]:
        rules = []
        if self._release >= SQUID and self._maybe(0.2, "MSR rule"):
            # crushtool 20.2 can crash on an MSR rule in an irregular hierarchy, so the rule gets a plain one.
            rules.append(Rule([self._take_new_root("straw2"), "choosemsr 3 type host", "choosemsr 1 type osd", "emit"], "msr_firstn", "Rule"))
        for algorithm in ("uniform", "list", "tree"):
            if self._maybe(0.1, f"{algorithm} bucket"):
                rules.append(Rule([self._take_new_root(algorithm), "chooseleaf firstn 0 type host", "emit"], unsupported="Bucket"))
        return rules

    def _take_new_root(self, host_algorithm: str) -> str:
        host = self._bucket(HOST, host_algorithm, [self._osd(1, None) for _ in range(self._rng.randint(1, 3))])
        return f"take {self._bucket(ROOT, 'straw2', [host]).name}"

    def _tunables(self) -> list[str]:
        rng = self._rng
        name = rng.choice([*PROFILES, "jewel", "mixed"])
        self.properties.add(f"tunables {name}")
        values = PROFILES.get(name) or tuple(rng.randint(0, highest) for highest in (3, 3, 20, 1, 5, 1))
        return [*(f"tunable {key} {value}" for key, value in zip(TUNABLES, values, strict=True)), f"tunable straw_calc_version {rng.randint(0, 1)}"]

    def _hierarchy(self) -> list[str]:
        lines = [f"device {osd.id} {osd.name}" + (f" class {osd.device_class}" if osd.device_class else "") for osd in self.osds]
        lines += [f"type {level} {name}" for level, name in enumerate(LEVELS)]
        for bucket in self._buckets:
            lines += [f"{LEVELS[bucket.level]} {bucket.name} {{", f"id {bucket.id}", *(f"id {copy} class {name}" for name, copy in bucket.copies.items())]
            lines += [f"alg {bucket.algorithm}", "hash 0", *(f"item {child.name} weight {child.weight:.5f}" for child in bucket.children), "}"]
        return lines

    def _rule_text(self, number: int, rule: Rule) -> list[str]:
        sizes = ["min_size 1", "max_size 10"] if self._release <= 16 else []
        return [f"rule rule{number} {{", f"id {number}", f"type {rule.kind}", *sizes, *(f"step {step}" for step in rule.steps), "}"]

    def _weight_sets(self, pools: list[int]) -> list[str]:
        # crushtool tests rules with the weight set of pool 0.
        keys = [pool for pool in (0, *pools) if self._maybe(0.12, "weight set of a pool")]
        keys += [DEFAULT_WEIGHT_SET] if self._maybe(0.35, "default weight set") else []
        sizes = {}
        for bucket in self._buckets:
            if bucket.algorithm == "straw2":
                sizes[bucket.id] = len(bucket.children)
                for name, copy in bucket.copies.items():
                    sizes[copy] = sum(child.level != OSD or child.device_class == name for child in bucket.children)
        lines = []
        for key in keys:
            positions = self._rng.randint(2, 3) if self._maybe(0.5, "weight set with positions") else 1
            entries = [self._weight_set_entry(bucket, size, positions) for bucket, size in sizes.items() if size and self._rng.random() < 0.8]
            lines += [f"choose_args {key} {{", *entries, "}"]
        return lines

    def _weight_set_entry(self, bucket: int, size: int, positions: int) -> str:
        rows = " ".join(f"[ {' '.join(f'{self._weight():.5f}' for _ in range(size))} ]" for _ in range(positions))
        weights, ids = f"weight_set [ {rows} ]", f"ids [ {' '.join(str(self._rng.randint(-999, 999)) for _ in range(size))} ]"
        content = self._rng.choice([ids, f"{weights} {ids}"]) if self._maybe(0.1, "weight set with IDs") else weights
        return f"{{ bucket_id {bucket} {content} }}"
