// What the server sends. Times are milliseconds since 1970, by its clock.

type Severity = "ok" | "warning" | "down" | "unknown";

/** In a second. */
interface Rate { reads: number; writes: number; read_bytes: number; written_bytes: number; requests: number; micros: number; waiting_seconds: number }

interface Sample { time_ms: number; rate: Rate | null; unmeasured: string[] }

interface Progress { done_bytes: number; total_bytes: number }

interface Overview {
  now_ms: number;
  /** Null while the last look is too old to tell. */
  health: {
    severity: Severity;
    problems: { severity: Severity; message: string; advice: string; command: string | null }[];
    survivable_losses: number;
  } | null;
  pools: Pool[];
  history: Sample[];
  /** The hosts that are asked for their rates. */
  asked: string[];
  /** Set by the page: `csnap web` no longer answers. */
  is_stale: boolean;
}

interface Pool {
  name: string;
  /** The beginning of a command for this pool. */
  command: string;
  looked_ms: number;
  is_current: boolean;
  severity: Severity;
  hosts: Host[];
  mirrors: { name: string; volumes: { name: string; role: string; state: string; lag_seconds: number | null; progress: Progress | null }[] }[];
  witnesses: Pick<Host, "name" | "state" | "lockd">[];
  replicas: { node: string; state: string; detail: string | null; disk_micros: number | null; refill: Progress | null }[];
  has_agent: boolean;
  is_answering: boolean;
  /** The server's last answer. */
  content: {
    known_ms: number;
    used_bytes: number;
    free_bytes: number | null;
    provisioned_bytes: number;
    volumes: number;
    snapshots: number;
    unmerged_layers: number;
    backups: (Progress & { id: string; name: string })[];
  } | null;
}

interface Host { name: string; state: "up" | "down" | "unknown"; server: string | null; lockd: string | null; has_authority: boolean; attached: number }

interface VolumeRow {
  pool: string;
  id: string;
  name: string;
  labels: Record<string, string>;
  owner: string;
  size_bytes: number;
  used_bytes: number | null;
  snapshots: number;
  is_encrypted: boolean;
  /** It was deleted, and stays under another name for its clones or snapshots. */
  is_deleted: boolean;
  blocked: string | null;
  /** Null if it is not measured. */
  rate: Rate | null;
  backup_ms: number | null;
  backup_trouble: string | null;
}

interface VolumePage { total: number; matches: number; page: number; pages: number; rows: VolumeRow[] }

interface Snapshot { name: string; created_ms: number; own_bytes: number; held_by: string[]; is_deleted: boolean; is_base: boolean; labels: Record<string, string> }

interface Member {
  id: string;
  name: string;
  parent: { name: string; snapshot: string } | null;
  used_bytes: number | null;
  snapshots: number;
  list: { known_ms: number; left_out: number; rows: Snapshot[] } | null;
  /** Why the last request for the list has failed. In a large family, not every list is asked for. */
  failure: string | null;
}

interface Trashed { id: string; name: string; expires_ms: number; is_name_taken: boolean }

interface Retention { keep: number; keep_daily: number; keep_weekly: number; keep_monthly: number }

interface Schedule {
  volumes: number;
  pattern: string | null;
  every: string;
  at: string | null;
  keep: Retention;
  freezes: boolean;
  unfrozen_because: string | null;
  next_ms: number;
  missed_because: string | null;
  backup: { repository: string; every: string; keep: Retention } | null;
}

interface Volume extends VolumeRow {
  layout: string;
  /** The path of an adopted file or device. */
  origin: string | null;
  trashed: Trashed | null;
  /** Whether the pool encrypts new volumes. It is asked only for an unencrypted volume with snapshots. */
  pool_encrypts: boolean;
  created_ms: number;
  snapshot_bytes: number;
  limits: { iops: number | null; bytes_per_second: number | null } | null;
  held_by?: string[] | null;
  schedule: Schedule | null;
  /** Those that the volume is backed up to. */
  repositories: { name: string; last_ms: number | null; failure: string | null; left_out: number; backups: { selector: string; snapshot: string; taken_ms: number }[] }[];
  /** Those that this host has. */
  known_repositories: string[];
  /** The known repositories that have a passphrase. They are asked only for an encrypted volume. */
  encrypted_repositories: string[];
  /** The nearest first. */
  ancestors: { id: string | null; name: string; snapshot: string }[];
  /** The volume, and then its descendants. */
  family: Member[];
  clones_left_out: number;
  history_failure: string | null;
  history?: { known_ms: number; left_out: number; rows: { time_ms: number; by: string; action: string; object: string }[] };
}

type Child = Node | string | number | false | null | undefined | Child[];
type Attributes = Record<string, string | number | boolean | null | undefined>;
