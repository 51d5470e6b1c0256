//! Integration tests of the map. They form one program, which is linked once.

mod backup;
mod datadriven;
mod designators;
mod failure_detection;
mod lun_reuse;
mod model;
mod nvme;
mod remembered;
mod scale;
mod wire;
