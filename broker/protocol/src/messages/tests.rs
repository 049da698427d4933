//! Tests every message in every version: round trips of random contents, agreement with the `kafka-protocol` crate, and
//! malformed input.

use bytes::Bytes;
use kafka_protocol::{
    messages as theirs,
    protocol::{Decodable, Encodable, Message},
};
use log_store::LogSlice;
use uuid::Uuid;

use super::{
    Request, add_offsets_to_txn::*, add_partitions_to_txn::*, alter_client_quotas::*, alter_configs::*,
    alter_replica_log_dirs::*, alter_share_group_offsets::*, alter_user_scram_credentials::*,
    api_versions::*, consumer_group_describe::*, consumer_group_heartbeat::*, create_acls::*,
    create_partitions::*, create_topics::*, delete_acls::*, delete_groups::*, delete_records::*,
    delete_share_group_offsets::*, delete_topics::*, describe_acls::*, describe_client_quotas::*,
    describe_cluster::*, describe_configs::*, describe_groups::*, describe_log_dirs::*,
    describe_producers::*, describe_share_group_offsets::*, describe_topic_partitions::*,
    describe_transactions::*, describe_user_scram_credentials::*, end_txn::*, fetch::*, find_coordinator::*,
    heartbeat::*, incremental_alter_configs::*, init_producer_id::*, join_group::*, leave_group::*,
    list_config_resources::*, list_groups::*, list_offsets::*, list_partition_reassignments::*,
    list_transactions::*, metadata::*, offset_commit::*, offset_delete::*, offset_fetch::*,
    offset_for_leader_epoch::*, produce::*, sasl_authenticate::*, sasl_handshake::*, share_acknowledge::*,
    share_fetch::*, share_group_describe::*, share_group_heartbeat::*, sync_group::*, txn_offset_commit::*,
    update_features::*, write_txn_markers::*,
};
use crate::primitive::{Field, Reader, Records, Str, Writer};

/// Random number generator for building a sample message of a given version.
pub(super) struct Rng {
    pub version: i16,
    state: u64,
    /// If set, strings and bytes are empty, and lists take their lengths from this many elements.
    dense: Option<u64>,
}

impl Rng {
    fn roll(&mut self, below: u64) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.state;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % below
    }
}

/// Generates random values of a field type.
pub(super) trait Sample: Sized {
    fn sample(rng: &mut Rng) -> Self;

    /// Generates a non-null value.
    fn sample_some(rng: &mut Rng) -> Self {
        Self::sample(rng)
    }
}

macro_rules! sample_numbers {
    ($($number:ty)*) => {$(
        impl Sample for $number {
            fn sample(rng: &mut Rng) -> Self {
                match rng.roll(4) {
                    0 => <$number>::MAX,
                    1 => <$number>::MIN,
                    2 => 0 as $number,
                    _ => rng.roll(100) as $number,
                }
            }
        }
    )*};
}
sample_numbers!(i8 i16 u16 i32 i64 f64);

impl Sample for bool {
    fn sample(rng: &mut Rng) -> Self {
        rng.roll(2) == 1
    }
}

impl Sample for Uuid {
    fn sample(rng: &mut Rng) -> Self {
        Self::from_u64_pair(rng.roll(u64::MAX), rng.roll(3))
    }
}

impl Sample for Str {
    fn sample(rng: &mut Rng) -> Self {
        let length = if rng.dense.is_some() { 0 } else { rng.roll(4) as usize * rng.roll(60) as usize };
        Self::from("abc\u{e9}\u{4e16}".chars().cycle().take(length).collect::<String>())
    }
}

impl Sample for Bytes {
    fn sample(rng: &mut Rng) -> Self {
        (0..rng.roll(if rng.dense.is_some() { 1 } else { 200 })).map(|byte| byte as u8).collect()
    }
}

impl Sample for Records {
    fn sample(rng: &mut Rng) -> Self {
        let bytes = Bytes::sample(rng);
        Self(if bytes.is_empty() { Vec::new() } else { vec![LogSlice::Bytes(bytes)] })
    }
}

impl<T: Sample> Sample for Vec<T> {
    fn sample(rng: &mut Rng) -> Self {
        let length = rng.roll(rng.dense.map_or(4, |left| left + 2));
        rng.dense = rng.dense.map(|left| left.saturating_sub(length));
        (0..length).map(|_| T::sample(rng)).collect()
    }
}

impl<T: Sample> Sample for Option<T> {
    fn sample(rng: &mut Rng) -> Self {
        (rng.roll(3) > 0).then(|| T::sample(rng))
    }

    fn sample_some(rng: &mut Rng) -> Self {
        Some(T::sample(rng))
    }
}

fn write<T: Field>(message: &T, version: i16, flexible: bool) -> Bytes {
    let mut writer = Writer::new(version, flexible);
    message.write(&mut writer);
    writer.into_bytes()
}

/// Round-trips random messages through our codec, then round-trips the encoded bytes through `kafka-protocol`.
fn agrees<Ours: Field + Sample + PartialEq + std::fmt::Debug, Theirs: Decodable + Encodable + Message>(
    versions: std::ops::RangeInclusive<i16>,
    flexible_from: i16,
) {
    for version in versions {
        let flexible = version >= flexible_from;
        for seed in 0..200 {
            let message = Ours::sample(&mut Rng { version, state: seed, dense: None });
            let bytes = write(&message, version, flexible);
            let mut reader = Reader::new(bytes.clone(), version, flexible);
            let read = Ours::read(&mut reader)
                .unwrap_or_else(|error| panic!("v{version} seed {seed}: {error}\n{message:?}"));
            reader.finish().expect("the whole message");
            assert_eq!(read, message, "v{version} seed {seed}");

            let known = Theirs::VERSIONS;
            if version < known.min || version > known.max {
                continue;
            }
            let mut rest = bytes.clone();
            let other = Theirs::decode(&mut rest, version)
                .unwrap_or_else(|error| panic!("v{version} seed {seed}: they say {error}\n{message:?}"));
            assert!(
                rest.is_empty(),
                "v{version} seed {seed}: they leave {} bytes of {message:?}",
                rest.len()
            );
            let mut again = bytes::BytesMut::new();
            other.encode(&mut again, version).expect("encoding what was decoded");
            assert_eq!(again.freeze(), bytes, "v{version} seed {seed}: {message:?}");
        }
    }
}

/// Decoding a truncated or corrupted message may fail or yield a different message, but never panics.
fn survives<Ours: Field + Sample>(versions: std::ops::RangeInclusive<i16>, flexible_from: i16) {
    for version in versions {
        let flexible = version >= flexible_from;
        for seed in 0..40 {
            let mut rng = Rng { version, state: seed, dense: None };
            let bytes = write(&Ours::sample(&mut rng), version, flexible);
            // Every length of a long message would take quadratic time.
            let step = bytes.len() / 64 + 1;
            for length in (seed as usize % step..bytes.len()).step_by(step) {
                drop(Ours::read(&mut Reader::new(bytes.slice(..length), version, flexible)));
            }
            for _ in 0..50 {
                let mut garbled = bytes.to_vec();
                if garbled.is_empty() {
                    break;
                }
                let at = rng.roll(garbled.len() as u64) as usize;
                let end = (at + 4).min(garbled.len());
                let forged =
                    [[0xff; 4], [0x7f, 0xff, 0xff, 0xff], [0x80; 4], [0, 0, 0xff, 0]][rng.roll(4) as usize];
                garbled[at..end].copy_from_slice(&forged[..end - at]);
                drop(Ours::read(&mut Reader::new(garbled.into(), version, flexible)));
            }
        }
    }
}

/// The densest requests allocate no more than what the connection charges for them.
fn fits_its_charge<R: Request + Sample>(versions: std::ops::RangeInclusive<i16>) {
    for version in versions {
        let flexible = version >= R::FLEXIBLE;
        for seed in 0..4 {
            let bytes =
                write(&R::sample(&mut Rng { version, state: seed, dense: Some(300) }), version, flexible);
            let reader = Reader::new(bytes.clone(), version, flexible);
            let mut charge = 0;
            let real = allocation_counter::measure(|| charge = crate::decode_counted::<R>(reader).unwrap().1);
            assert!(real.bytes_max as usize <= charge, "v{version} seed {seed}: {real:?} for {charge}");
        }
    }
}

macro_rules! messages {
    ($($test:ident: $request:ident / $response:ident, $versions:expr;)*) => {$(
        /// Runs the round-trip and malformed-input checks on all versions of the request and response.
        #[test]
        fn $test() {
            agrees::<$request, theirs::$request>($versions, $request::FLEXIBLE);
            agrees::<$response, theirs::$response>($versions, $request::FLEXIBLE);
            survives::<$request>($versions, $request::FLEXIBLE);
            survives::<$response>($versions, $request::FLEXIBLE);
            fits_its_charge::<$request>($versions);
            assert_eq!($request::KEY, <theirs::$request as kafka_protocol::protocol::Request>::KEY);
        }
    )*};
}

messages! {
    add_partitions_to_txn: AddPartitionsToTxnRequest / AddPartitionsToTxnResponse, 0..=5;
    add_offsets_to_txn: AddOffsetsToTxnRequest / AddOffsetsToTxnResponse, 0..=4;
    end_txn: EndTxnRequest / EndTxnResponse, 0..=5;
    write_txn_markers: WriteTxnMarkersRequest / WriteTxnMarkersResponse, 1..=2;
    txn_offset_commit: TxnOffsetCommitRequest / TxnOffsetCommitResponse, 0..=5;
    describe_transactions: DescribeTransactionsRequest / DescribeTransactionsResponse, 0..=0;
    list_transactions: ListTransactionsRequest / ListTransactionsResponse, 0..=1;
    produce: ProduceRequest / ProduceResponse, 3..=13;
    fetch: FetchRequest / FetchResponse, 4..=17;
    list_offsets: ListOffsetsRequest / ListOffsetsResponse, 1..=10;
    metadata: MetadataRequest / MetadataResponse, 0..=13;
    api_versions: ApiVersionsRequest / ApiVersionsResponse, 0..=5;
    init_producer_id: InitProducerIdRequest / InitProducerIdResponse, 0..=5;
    offset_for_leader_epoch: OffsetForLeaderEpochRequest / OffsetForLeaderEpochResponse, 2..=4;
    create_topics: CreateTopicsRequest / CreateTopicsResponse, 0..=7;
    delete_topics: DeleteTopicsRequest / DeleteTopicsResponse, 0..=6;
    describe_cluster: DescribeClusterRequest / DescribeClusterResponse, 0..=2;
    describe_configs: DescribeConfigsRequest / DescribeConfigsResponse, 0..=4;
    find_coordinator: FindCoordinatorRequest / FindCoordinatorResponse, 0..=5;
    join_group: JoinGroupRequest / JoinGroupResponse, 0..=9;
    sync_group: SyncGroupRequest / SyncGroupResponse, 0..=5;
    consumer_group_heartbeat: ConsumerGroupHeartbeatRequest / ConsumerGroupHeartbeatResponse, 0..=1;
    consumer_group_describe: ConsumerGroupDescribeRequest / ConsumerGroupDescribeResponse, 0..=1;
    share_group_heartbeat: ShareGroupHeartbeatRequest / ShareGroupHeartbeatResponse, 1..=1;
    share_group_describe: ShareGroupDescribeRequest / ShareGroupDescribeResponse, 1..=1;
    share_fetch: ShareFetchRequest / ShareFetchResponse, 1..=1;
    share_acknowledge: ShareAcknowledgeRequest / ShareAcknowledgeResponse, 1..=1;
    describe_share_group_offsets: DescribeShareGroupOffsetsRequest / DescribeShareGroupOffsetsResponse, 0..=0;
    alter_share_group_offsets: AlterShareGroupOffsetsRequest / AlterShareGroupOffsetsResponse, 0..=0;
    delete_share_group_offsets: DeleteShareGroupOffsetsRequest / DeleteShareGroupOffsetsResponse, 0..=0;
    heartbeat: HeartbeatRequest / HeartbeatResponse, 0..=4;
    leave_group: LeaveGroupRequest / LeaveGroupResponse, 0..=5;
    offset_commit: OffsetCommitRequest / OffsetCommitResponse, 2..=10;
    offset_fetch: OffsetFetchRequest / OffsetFetchResponse, 1..=10;
    describe_groups: DescribeGroupsRequest / DescribeGroupsResponse, 0..=6;
    list_groups: ListGroupsRequest / ListGroupsResponse, 0..=5;
    delete_groups: DeleteGroupsRequest / DeleteGroupsResponse, 0..=2;
    offset_delete: OffsetDeleteRequest / OffsetDeleteResponse, 0..=0;
    alter_configs: AlterConfigsRequest / AlterConfigsResponse, 0..=2;
    create_partitions: CreatePartitionsRequest / CreatePartitionsResponse, 0..=3;
    delete_records: DeleteRecordsRequest / DeleteRecordsResponse, 0..=2;
    describe_client_quotas: DescribeClientQuotasRequest / DescribeClientQuotasResponse, 0..=1;
    alter_replica_log_dirs: AlterReplicaLogDirsRequest / AlterReplicaLogDirsResponse, 1..=2;
    describe_log_dirs: DescribeLogDirsRequest / DescribeLogDirsResponse, 1..=4;
    describe_producers: DescribeProducersRequest / DescribeProducersResponse, 0..=0;
    describe_user_scram_credentials: DescribeUserScramCredentialsRequest / DescribeUserScramCredentialsResponse, 0..=0;
    describe_topic_partitions: DescribeTopicPartitionsRequest / DescribeTopicPartitionsResponse, 0..=0;
    incremental_alter_configs: IncrementalAlterConfigsRequest / IncrementalAlterConfigsResponse, 0..=1;
    list_config_resources: ListConfigResourcesRequest / ListConfigResourcesResponse, 0..=1;
    sasl_handshake: SaslHandshakeRequest / SaslHandshakeResponse, 0..=1;
    describe_acls: DescribeAclsRequest / DescribeAclsResponse, 1..=3;
    create_acls: CreateAclsRequest / CreateAclsResponse, 1..=3;
    delete_acls: DeleteAclsRequest / DeleteAclsResponse, 1..=3;
    sasl_authenticate: SaslAuthenticateRequest / SaslAuthenticateResponse, 0..=2;
    alter_client_quotas: AlterClientQuotasRequest / AlterClientQuotasResponse, 0..=1;
    alter_user_scram_credentials: AlterUserScramCredentialsRequest / AlterUserScramCredentialsResponse, 0..=0;
    update_features: UpdateFeaturesRequest / UpdateFeaturesResponse, 0..=2;
    list_partition_reassignments: ListPartitionReassignmentsRequest / ListPartitionReassignmentsResponse, 0..=0;
}

#[test]
fn the_other_requests_fit_their_charge() {
    fits_its_charge::<super::alter_partition_reassignments::AlterPartitionReassignmentsRequest>(0..=1);
    fits_its_charge::<super::describe_quorum::DescribeQuorumRequest>(0..=2);
    fits_its_charge::<super::elect_leaders::ElectLeadersRequest>(0..=2);
}
