// What the server sends. Times are milliseconds since 1970, by its clock.

type Severity = "ok" | "warning" | "down";

/** In a second. */
interface Rate { reads: number; writes: number; read_bytes: number; written_bytes: number; requests: number; micros: number }

interface Progress { done_bytes: number; total_bytes: number }

interface Overview {
  now_ms: number;
  pools: Pool[];
  history: [number, Rate | null][];
  /** The hosts that the rates cover. */
  measured: string[];
}

interface Pool {
  name: string;
  /** The beginning of a command for this pool. */
  command: string;
  looked_ms: number;
  severity: Severity;
  problems: { severity: Severity; message: string; cure: string }[];
  survivable_losses: number;
  hosts: Host[];
  replicas: { node: string; state: string; detail: string | null; refill: Progress | null }[];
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
    backups: (Progress & { volume: string })[];
  } | null;
}

interface Host { name: string; is_up: boolean; server: string | null; lockd: string | null; has_authority: boolean; attached: number }

interface VolumeRow {
  pool: string;
  name: string;
  owner: string;
  size_bytes: number;
  used_bytes: number | null;
  snapshots: number;
  blocked: string | null;
  rate: Rate | null;
  backup_ms: number | null;
}

interface VolumePage { total: number; matches: number; page: number; pages: number; rows: VolumeRow[] }

interface Snapshot { name: string; created_ms: number; own_bytes: number; is_held: boolean; is_deleted: boolean; labels: Record<string, string> }

interface Schedule {
  volumes: number;
  every_seconds: number;
  keep: Record<string, number>;
  next_ms: number;
  missed_because: string | null;
  repository: string | null;
}

interface Volume extends VolumeRow {
  layout: string;
  created_ms: number;
  snapshot_bytes: number;
  limits: { iops: number | null; bytes_per_second: number | null } | null;
  labels: Record<string, string>;
  backups: { repository: string; taken_ms: number }[];
  schedules: Schedule[];
  /** The nearest first. */
  ancestors: { volume: string; snapshot: string }[];
  clones: { name: string; volume: string; snapshot: string; used_bytes: number | null }[];
  snapshot_list?: { known_ms: number; rows: Snapshot[] };
  history?: { time_ms: number; by: string; action: string; object: string }[];
}

type Child = Node | string | number | false | null | undefined | Child[];
type Attributes = Record<string, string | number | boolean | null | undefined>;
