// The console's names for the types of the /v1 API, and its own types. `.ci/run lint` generates the imported file from openapi.json.

import type { components } from "../../../../target/tmp/openapi.js";

/** The document calls every nullable field optional, although the broker sends most of them as null. */
type Complete<T> = T extends object ? { [Field in keyof T]-?: Complete<T[Field]> } : T;
export type Api = Complete<components["schemas"]>;

/** For a response whose nullable fields all have a value where the console reads them. */
export type NonNull<T> = { [Field in keyof T]: NonNullable<T[Field]> };

/** Corrects the types of fields that the document describes too loosely. The fields must exist. */
type Refined<T, Fields extends { [Field in keyof Fields]: Field extends keyof T ? unknown : never }> = Omit<T, keyof Fields> & Fields;

export type Acl = NonNull<Api["Acl"]>;
export type Acls = Refined<Api["Acls"], { acls: Acl[] }>;
export type AmqpName = Api["AmqpName"];
export type Binding = Api["Binding"];
export type Broker = Api["BrokerStats"];
export type Capacity = Api["ClusterCapacity"];
export type Client = Api["Client"];
export type Clients = Api["Clients"];
export type Cluster = Api["ClusterStats"];
export type ClusterEvent = Api["Event"];
export type Conditions = Api["Conditions"];
export type Counts = Api["QueueCounts"];
export type Exchange = Api["Exchange"];
export type Group = Api["Group"];
export type GroupLag = Api["GroupLag"];
export type GroupRow = Refined<Api["GroupStats"], { amqp: AmqpName | null }>;
export type GroupSeries = Api["GroupSeries"];
export type Groups = Refined<Api["GroupList"], { groups: GroupRow[] }>;
export type History = Api["History"];
export type Job = Refined<NonNull<Api["Job"]>, { payload?: Bytes; result?: Bytes; history?: JobChange[] }>;
export type JobChange = Refined<Api["JobChange"], { error?: string }>;
export type JobCounts = Api["JobTotals"];
export type JobQueue = Api["JobQueue"];
export type Jobs = Refined<Api["Jobs"], { jobs: Job[] }>;
export type LogRecord = Refined<Api["FoundRecord"], RecordParts>;
export type Mirror = Api["Mirror"];
export type MirrorTopic = Api["MirrorTopic"];
export type Partition = Api["PartitionStats"];
export type Pause = Api["PauseEntry"];
export type PauseStatus = Api["PauseState"];
export type Queue = Api["Queue"];
export type QueueRoute = Api["Route"];
export type Quota = Refined<Api["Quotas"], { values: NonNull<Api["Quotas"]["values"]> }>;
export type Quotas = Refined<Api["QuotaList"], { quotas: Quota[] }>;
export type Rates = Api["Rates"];
export type Records = Refined<Api["Records"], { records: Refined<Api["Record"], RecordParts>[] }>;
export type Schedule = Refined<Api["Schedule"], { payload: Bytes }>;
export type Schedules = Refined<Api["Schedules"], { schedules: Schedule[] }>;
export type SearchPage = Refined<Api["SearchPage"], { records: LogRecord[] }>;
export type Setting = Api["Setting"] & Partial<Pick<Api["QueueSetting"], "declared">>;
export type Subject = Api["Subject"];
export type Survival = Api["ClusterSurvival"];
export type Tier = Api["TierStatus"];
export type TierPartition = Api["TierPartition"];
export type Top = Api["ClusterTop"];
export type Topic = Api["TopicStats"];
export type Topics = Api["TopicList"];
export type TrafficSeries = Api["TrafficSeries"];
export type Transaction = Api["ListedTransaction"];

export type Bytes = string | { base64: string } | null;
export type Series = (number | null)[];
export type Part = "key" | "value";
type RecordParts = { key: Bytes; value: Bytes; headers: [Bytes, Bytes][]; key_schema_id?: number; value_schema_id?: number };

// The schema registry's own API is not in the document.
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

/** What a page gets from the router. `signal` aborts when the user leaves the page. */
export interface Page {
  section: string;
  name: string;
  tab: string;
  query: Record<string, string>;
  signal: AbortSignal;
}
/** What a page returns: its content, and the buttons beside its title. `title` replaces the name from the address, once it is known. */
export type View = { content: Child; actions?: Child; title?: Promise<string> };
export type Child = Node | string | null | undefined | false | Child[];
