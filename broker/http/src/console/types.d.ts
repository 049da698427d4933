// The shapes of the /v1 responses that the console reads. /v1/openapi.json describes their fields.

export type Bytes = string | { base64: string } | null;
export type Series = (number | null)[];
export type Rates = { records_in: number; records_out: number; bytes_in: number; bytes_out: number };
export type TrafficSeries = Record<keyof Rates, Series>;
export type GroupSeries = { name: string; lag: Series; behind_ms: Series; consumed: Series };

export interface History {
  start_ms: number;
  step_ms: number;
  total: TrafficSeries;
  produce_p50_ms: Series;
  produce_p99_ms: Series;
  topics: (TrafficSeries & { name: string })[];
  groups: GroupSeries[];
}

export interface ClusterEvent {
  time: number;
  kind: string;
  message: string;
  reported_by: number;
  group: string | null;
  count: number;
  partitions: string[];
}

export interface Partition {
  topic: string;
  partition: number;
  leader: number | null;
  replicas: { broker: number; in_sync: boolean; adding: boolean; removing: boolean; bytes: number | null }[];
  start: number | null;
  end: number | null;
  bytes: number | null;
  remote_bytes?: number | null;
  offline: boolean;
}

export type Conditions = Record<"total" | "offline" | "under_replicated" | "under_min_isr" | "at_min_isr" | "moving", number>;

export interface Broker {
  id: number;
  address: string | null;
  url: string | null;
  rack: string | null;
  version?: string | null;
  alive: boolean;
  reporting: boolean;
  state: string;
  down_since: number | null;
  leaders: number;
  replicas: number;
  voter: boolean | null;
  disk_total_bytes: number | null;
  disk_free_bytes: number | null;
  rates: Rates | null;
}

export interface Cluster {
  time: number;
  healthy: boolean;
  problems: { check: string; message: string }[];
  stale: boolean;
  controller: number | null;
  brokers: Broker[];
  topics: number;
  groups: number;
  queues: number;
  partitions: Conditions;
  affected: { name: string; partitions: Conditions }[];
  affected_topics: number;
  placement: Partition[];
  user_partitions: number;
  moves: Partition[];
  moves_paused: boolean;
  has_bucket?: boolean;
}

export interface Topic {
  name: string;
  internal: boolean;
  partitions: number;
  replicas: number;
  bytes: number | null;
  remote_bytes?: number | null;
  records: number | null;
  rates: Rates;
  retention_ms: number | null;
  compacted: boolean | null;
  keeps_unfinished?: boolean | null;
  write_caching?: boolean | null;
  mirror_state?: string | null;
  offline: number;
  under_replicated: number;
}
export type Topics = { total: number; topics: Topic[] };

export type Pause = { topic: string | null; partition: number | null; until_ms: number | null };

export interface PauseStatus {
  pauses: Pause[];
  released: boolean;
  waiting_for: { id: string; client: string; host: string }[];
  without_effect: string | null;
}

export type AmqpName = { name: string; vhost: string };

export interface GroupRow {
  name: string;
  amqp?: AmqpName | null;
  kind: string;
  state: string;
  members: number;
  topics: string[];
  lag: number | null;
  behind_ms: number | null;
  partial: boolean;
  pauses?: Pause[];
}
export type Groups = { total: number; complete: boolean; groups: GroupRow[] };

export type Counts = { ready: number; in_flight: number; delayed: number; dead_lettered: number; oldest_age_ms: number | null };

export interface Group {
  kind: string;
  state: string;
  members: { id: string; client: string; host: string; assignment: Record<string, number[]> }[];
  partitions: { topic: string; partition: number; offset: number; lag: number | null; paused?: boolean; counts?: Counts }[];
  pauses?: Pause[];
  dead_letters: string | null;
  counts?: Counts;
}

export type QueueRoute = { kind: string; source: string; destination: string; users: string[]; groups?: string[]; suspended: string | null };

export interface Queue {
  name: string;
  amqp?: AmqpName | null;
  kind: string;
  state: string;
  counts: Counts | null;
  owned_topics: string[];
  settings: { name: string; value: string; source: string; declared: string | null }[];
  dead_letters: { topic: string | null; exchange: string | null; routing_key: string | null; queues: string[] };
  declarations: { protocol: string; attributes: { name: string; value: string; has_effect: boolean }[] }[];
  bindings: { exchange: string; routing_key: string; arguments: string }[];
  consumers: Client[];
  routes?: QueueRoute[];
  dropped: Record<string, number>;
  warnings: string[];
  /** What can lose or reject records during a pause. */
  pause_warnings?: string[];
}

export interface Survival {
  survival: { kind: string; name: string; survives: boolean; risks: string[] }[];
  warnings: string[];
}

export interface Capacity {
  resources: {
    broker: number; resource: string; part: string; used: number; limit: number;
    percent: number; percent_broker_lost: number | null; percent_rack_lost: number | null; days_left: number | null;
  }[];
  outlook: string[];
  silent_nodes: number[];
}

export interface Top {
  rows: {
    kind: string; name: string; user: string | null; write_bytes: number; read_bytes: number; write_records: number | null;
    read_records: number | null; throttled_percent: number | null; topics: string[]; keys: { key: string; percent: number }[];
  }[];
  racks: { traffic: string; within: number; between: number; unknown: number }[];
  silent_nodes: number[];
  truncated: boolean;
}

export interface Client {
  id: string;
  node: number;
  protocol: string;
  user: string | null;
  address: string;
  client_id: string | null;
  software: string | null;
  connected_ms: number;
  bytes_in_rate: number;
  bytes_out_rate: number;
  consumes: { kind: string; name: string }[];
}
export type Clients = { clients: Client[]; silent_nodes: number[]; truncated: boolean };

export interface LogRecord {
  topic: string;
  partition: number;
  offset: number;
  timestamp: number;
  key: Bytes;
  value: Bytes;
  headers: [Bytes, Bytes][];
  bytes: number | null;
  truncated: boolean;
  transaction: string | null;
  /** If a part has a schema ID, it holds the decoded JSON text in place of the stored bytes. */
  key_schema_id?: number;
  value_schema_id?: number;
  /** Why a part that seems to have a schema was not decoded. */
  key_error?: string;
  value_error?: string;
}
export type Part = "key" | "value";

export interface SearchPage {
  records: LogRecord[];
  next: string;
  first: string;
  preceding: number;
  scanned: number;
  remaining: number;
  unavailable: number[];
}

export interface Setting {
  name: string;
  value: string;
  set: boolean;
  meaning: string;
  source?: string;
  read_only?: boolean;
  sensitive?: boolean;
  has_effect?: boolean;
  declared?: string | null;
}

export interface Transaction {
  id: string;
  state: string;
  producer_id: number;
  coordinator: number;
  started_ms: number | null;
  timeout_ms: number | null;
  partitions: { topic: string; partition: number }[];
}

export type Acl = Record<"principal" | "operation" | "resource_type" | "name" | "pattern" | "permission" | "host", string>;
export type Quota = { entity: Record<string, string | null>; values: Record<string, number> };

/** What a page gets from the router. `signal` aborts when the user leaves the page. */
export interface Page {
  section: string;
  name: string;
  tab: string;
  query: Record<string, string>;
  signal: AbortSignal;
}
/** What a page returns: its content, and the buttons beside its title. */
/** `title` replaces the name from the address, once it is known. */
export type View = { content: Child; actions?: Child; title?: Promise<string> };
export type Child = Node | string | null | undefined | false | Child[];

export type JobCounts = Record<"pending" | "running" | "completed" | "failed" | "cancelled", number>;
export type JobQueue = { name: string; counts: JobCounts | null };
export type JobChange = { time: number; state: string; attempt: number; error?: string };
export type Schedule = { name: string; cron: string; time_zone: string; payload: Bytes; next_at: number | null; warning?: string };

export interface Job {
  id: string;
  state: string;
  attempts: number;
  submitted_at: number;
  updated_at: number;
  retry_at?: number;
  progress?: string;
  error?: string;
  payload?: Bytes;
  result?: Bytes;
  history?: JobChange[];
}

export type Subject = { subject: string; type: string; version: number; id: number; versions: number; compatibility: string };
export type Version = { version: number; isDeleted: boolean };
export type SubjectVersion = { subject: string; version: number };

/** A version of a subject, as the schema registry's own API returns it. */
export interface Schema extends SubjectVersion {
  id: number;
  schemaType?: string;
  references?: (SubjectVersion & { name: string })[];
  schema: string;
  deleted?: boolean;
}

export type Binding = { routing_key: string; destination: string; destination_type: string; topic: string | null; rate: number; arguments: Record<string, string> };
export type Exchange = { vhost: string; name: string; type: string; rate: number; arguments: Record<string, string>; bindings: Binding[] };

export interface MirrorTopic {
  name: string;
  state: string;
  partitions: number;
  lag: number | null;
  behind_ms: number | null;
  missed: number;
  note: string | null;
  problems: { partition: number; severity: string; reason: string }[];
}

export interface Mirror {
  name: string;
  settings: Record<string, string>;
  source_cluster_id: string;
  paused: boolean;
  adds_topics: boolean;
  source_error: string | null;
  offsets_age_ms: number | null;
  offsets_problem: string | null;
  groups: number;
  topics: MirrorTopic[];
  skipped: Record<string, string>;
  offsets_stale: boolean;
  uncopied_groups?: { group: string; reason: string }[];
  definition_problems?: string[];
}

export interface TierPartition {
  topic: string;
  partition: number;
  state: string;
  problem: string | null;
  remote_bytes: number | null;
  local_bytes: number | null;
  pending_bytes: number | null;
}

export interface Tier {
  url: string | null;
  read_only: boolean;
  metadata_uploaded_ms: number | null;
  problems: { node: number; problem: string }[];
  silent_nodes: Tier["problems"];
  partitions: TierPartition[];
}
