// The page's shared state, and the parts of the API's answers that it uses. Only `tsc` reads this file.

interface RoleList {
  /** At most `MEMBER_ROLES_MAX` roles, and as many internal ones. */
  roles: string[];
  /** How many roles the member holds, without the internal ones. */
  role_count?: number;
}

interface Member extends RoleList {
  node: string;
  addr: string;
  site: string;
  host: string;
  service: string;
  instance: number;
  state: "alive" | "suspect";
  link: "self" | "direct" | "via" | "daemon" | "resting" | "unreachable";
  via?: string;
  daemon?: string;
  credential?: { id: string; name: string; expires_unix_ms: number };
  /** What the filter searches besides the roles, in lower case. */
  words: string;
}

interface Role {
  role: string;
  holders: string[];
  subscribers: string[];
}

interface RolePage {
  roles: Role[];
  total: number;
}

interface WorkerCounts {
  node: string;
  running: number;
  done: number;
  failed: number;
}

interface Queue {
  queue: string;
  all_waiting: number;
  all_retrying: number;
  scheduled: number;
  running: number;
  done: number;
  failed: number;
  oldest_ms: number;
  partial: boolean;
  workers: WorkerCounts[];
  kept: { waiting: number; scheduled: number; retrying: number; dead: number; oldest_ms: number } | null;
}

interface QueueSample {
  at: number;
  /** The time since the sample before, or 0 after a gap. `done` and `failed` count what has happened in it. */
  after_ms: number;
  waiting: number;
  done: number;
  failed: number;
  /** Only the newest sample keeps the counts of the workers. */
  counts: Map<string, WorkerCounts> | null;
}

interface Job {
  queue: string;
  phase: string;
  last_error?: string;
  ticket: string | null;
}

interface Consumer {
  name: string;
  expired: number;
  where: string[];
  attempts: number | null;
  in_order: boolean;
  discarded: number;
  paused: boolean;
  lease_ms: number | null;
  keep_results_ms: number | null;
}

interface KeptRole {
  role: string;
  dead: number;
  consumers: Consumer[];
}

interface Schedule {
  name: string;
  queue: string;
  cron: string | null;
  every_ms: number | null;
  zone: string;
  paused: boolean;
  /** In RFC 3339, with the offset of its zone. */
  next: string[];
  runs: number;
  skips: Record<string, number>;
  last?: { time: string; ticket: string; phase?: string; last_error?: string };
  trouble: string | null;
}

/** An elector or a keeper. An empty seat has only its number and its state. */
interface Seat {
  seat: number;
  state: string;
  seats?: number;
  node?: string;
  reason?: string | null;
  channels?: number;
}

interface RateSample {
  unix_ms: number;
  sent: number;
  delivered: number;
  requests: number;
  internal_sent: number;
  internal_delivered: number;
  internal_requests: number;
  skipped: number;
}

/** A member that was declared down while the page was open. */
interface MemberFailure {
  name: string;
  unix_ms: number;
  /** Its roles for which the page has seen no other holder since. */
  roles: string[];
  /** Those of them that are known to have no holder. */
  unheld: string[];
  /** How many of its roles the page never knew. */
  unlisted: number;
}

/** A list that the page polls, by the name that users read. */
type Source = "findings" | "roles" | "rates" | "queues" | "programs" | "clients" | "electors" | "owners" | "keepers" | "kept messages";

/** A request that has failed. It has no status if nothing answered. */
interface RequestError {
  message: string;
  status?: number;
  isFromNode?: boolean;
}

/** What the node said last. */
interface MeshState {
  self: string;
  members: Map<string, Member>;
  /** The first roles by name. */
  roles: RolePage;
  /** For each word of the filter, the first roles that have it, and their holders. */
  matches: Map<string, RolePage & { holders: Set<string> }>;
  queues: Queue[];
  queuesOfWorker: Map<string, string[]>;
  /** Each queue's samples, oldest first. */
  samples: Map<string, QueueSample[]>;
  electors: Seat[];
  owners: { role: string; node: string; fence: number }[];
  programs: { program: string; state: string }[];
  kept: KeptRole[];
  keepers: Seat[];
  hadKeepers: boolean;
  rates: RateSample[];
  reported: ReportedFinding[];
  failures: Map<string, MemberFailure>;
  /** Why the last request for a source failed, or null if it succeeded. A source that is still loading has no entry. */
  errors: Map<Source, RequestError | null>;
}

/** What the user chose to see. */
interface ViewState {
  list: string;
  /** The filter of members and roles. */
  words: string;
  link: string;
  /** The open member. */
  chosen: string;
  withInternal: boolean;
  /** The open queue. */
  queue: string;
}

/** A link to a role, a member, a queue, the dead letters of a role, or the members with one kind of link. */
interface Fact {
  role?: string;
  node?: string;
  queue?: string;
  dead?: string;
  only?: string;
  text?: string;
}

/** What the node finds wrong. */
interface ReportedFinding {
  kind: string;
  severity: "critical" | "warning";
  problem: string;
  remedy: string;
  subject: string;
  nodes: string[];
  stands_for: number;
}

interface Finding {
  key: string;
  severity: "critical" | "warning";
  text: string;
  /** What to do. Commands are in backticks, so it never contains a user's text. */
  advice: string;
  links: Fact[];
  /** The failed member, which the user can dismiss. */
  failure?: string;
  /** How many problems this line counts, if it is not one. */
  standsFor?: number;
}

/** An event in the live view. */
interface TailLine {
  unix_ms: number;
  role?: string;
  origin?: string;
  headers: string;
  text: string;
  note: string;
}

/** A column that sorts its table. */
interface Column {
  key: string;
  title: string;
  value: (row: any) => string | number;
  isNumber?: boolean;
}

type Attributes = Record<string, string | number | boolean>;
