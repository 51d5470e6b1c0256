//! Tests of a queue through its bytes and events, and of the answers to admin commands.

mod admin;
mod commands;
mod copy;
mod erase;
mod host;
mod malformed;
mod random;

use proptest::prelude::*;

proptest! {
    #[test]
    fn each_command_completes_once_and_data_stays_intact(choices in prop::collection::vec(any::<u8>(), 0..1500)) {
        random::run(&choices, false);
    }

    #[test]
    fn damaged_pdus_cause_no_panic_and_no_malformed_output(choices in prop::collection::vec(any::<u8>(), 0..1500)) {
        random::run(&choices, true);
    }
}
