//! The messages and services of `csi.proto`.
#![allow(unreachable_pub, clippy::enum_variant_names)]

tonic::include_proto!("csi.v1");
