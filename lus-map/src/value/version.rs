//! The order of LUS versions, which follows Semantic Versioning 2.0.0, item 11.

/// Whether version `one` is older than `other`. A pre-release such as 1.0.0-rc.1 is older than 1.0.0, so to test for a
/// feature, name the first pre-release that has it.
pub fn is_older(one: &str, other: &str) -> bool {
    order(one) < order(other)
}

/// One of the dot-separated parts of a pre-release, as in `rc.1`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Identifier<'a> {
    Number(u64),
    Text(&'a str),
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Stage<'a> {
    PreRelease(Vec<Identifier<'a>>),
    Release,
}

/// A sort key: 0.9 < 0.10.1 < 1.0.0-rc.2 < 1.0.0-rc.10 < 1.0.0. Build metadata after `+` is ignored.
pub(crate) fn order(version: &str) -> impl Ord {
    let version = version.split_once('+').map_or(version, |(version, _build)| version);
    let identifier = |part| str::parse(part).map_or(Identifier::Text(part), Identifier::Number);
    let (numbers, stage) = match version.split_once('-') {
        Some((numbers, pre)) => (numbers, Stage::PreRelease(pre.split('.').map(identifier).collect())),
        None => (version, Stage::Release),
    };
    (numbers.split('.').map_while(|part| part.parse().ok()).collect::<Vec<u64>>(), stage)
}
