//! Shell completion, man pages and reference pages, generated from the command tree.

pub(crate) mod completion;
pub(crate) mod man;
#[cfg(test)]
mod reference;
#[cfg(test)]
mod released;
