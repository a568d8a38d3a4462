// Types of the cloud's console. scripts/checks/console.sh generates the imported file from the cloud's openapi.json.

type Paths = import("../../../.work/console/cloud").paths;
type Api = import("../../../.work/console/cloud").components["schemas"];

/** The elements that are more than an `HTMLElement`, by ID. Two pages use each of `filter` and `search`. */
interface Elements {
  back: HTMLButtonElement;
  compared: HTMLSelectElement;
  filter: HTMLFormElement & HTMLInputElement;
  from: HTMLInputElement;
  group: HTMLSelectElement;
  "of-gateway": HTMLInputElement;
  on: HTMLButtonElement;
  "request-form": HTMLDialogElement;
  "request-send": HTMLButtonElement;
  search: HTMLFormElement & HTMLInputElement;
  sort: HTMLSelectElement;
  to: HTMLInputElement;
  "token-text": HTMLInputElement;
}

type Chart = Api["Chart"];
type DevicePage = Api["DevicePage"];
type Gateway = Api["Gateway"];
type Rollout = Api["Rollout"];
type Series = Api["Series"];
type StreamAudit = Api["StreamAudit"];
type Status = Api["Status"] & { alerts: Api["Alerts"] | Failure };

interface Page {
  look?: (status: Status) => Promise<void>;
  stop?: () => void;
  everyMs?: number;
  shown?: boolean;
  isSignIn?: boolean;
  knowsOperator?: boolean;
}
type OpenPage = (view: HTMLElement, parts: string[], query: URLSearchParams) => Page;

/** The values of a form, by the names of its fields. */
type Values = Record<string, string>;

interface Confirmation {
  title: string;
  text: Child;
  label?: string;
  danger?: boolean;
  fields?: HTMLElement[];
  preview?: { label: string; run: (values: Values) => Promise<Child> };
  send?: (values: Values) => Promise<Child | void>;
}

/** A change of the rules or the receivers that a form proposes. */
interface AlertsProposal {
  change: Partial<Api["DescriptionsChange"]>;
  dryRun?: () => Promise<{ outcome?: Child; warnings: string[] }>;
  /** The two sentences to show once the change is saved. */
  done: string;
  next?: Child;
}

/** A summary of the readings in one step: time in milliseconds, minimum, mean, maximum and number of readings. */
type Point = Api["Series"]["points"][number];
/** A change of state: time in milliseconds, and the state's name. */
type StateChange = Api["Series"]["states"][number];
type TimeRange = { span?: number; from?: number; to?: number };

type ShownRange = { from_ms: number; to_ms: number };
/** A series in a chart. Only the lines of a comparison have a color. */
type Line = { series: Series; name: string; color?: string };
type ComparedLine = Line & { device: Api["Device"] };
/** One of a site's values: a device with one series, and the alerts about it. */
type SiteValue = Api["Device"];
/** The course of a site's values in one range of time, by device and series. */
type Courses = ShownRange & { series: Map<string, Series> };
type DeviceColumn = { title: string; kind?: string; sort?: string; cell: (device: Api["Device"]) => Child };
type PickedDevices = Map<string, Api["Device"]>;
type DeviceTableOptions = { sort?: string; picked?: PickedDevices; isOfOneGateway?: boolean };

type NamedDevice = Pick<Api["Device"], "gateway" | "device" | "labels" | "series" | "total">;
type SeriesPatterns = Pick<Api["SeriesTable"], "gateway" | "device" | "series">;
type SeriesKey = "label" | "unit" | "hidden";

interface StreamListener {
  open(): void;
  rejected(detail: string): void;
  lost(): void;
  message(name: string | undefined, data: string): void;
}

type LogLine = { key?: number; event?: StoredEvent; skipped?: number | null };

// openapi.json does not describe the next five types.

interface StoredEvent {
  id?: string;
  time?: string;
  type?: string;
  source?: string;
  subject?: string;
  gateway?: string;
  lane?: string;
  extensions?: { mqtttopic?: string };
  data?: unknown;
  data_base64?: string;
}
type Finding = { check: string; level: string; what: string; remedy?: string };
interface TrafficSample {
  messages: {
    sender: { device?: string; client?: string };
    topic: string;
    payload: string | null;
    bytes: number;
    fate: { is: string; device?: string; series?: string[]; problem?: string | null; cause?: string };
  }[];
  announcements: unknown[];
  refusals: { device: string; address: string; cause: string; count: number; last_seconds_ago: number }[];
  remarks: string[];
  left_out: number;
}
type RawRange = { events: number; bytes: number; since_ms: number | null; state: string };
type PendingCommand = { id: string; name: string; created: string; expires: string };

/** TypeScript 5.9 does not know this function yet. */
interface JSON {
  rawJSON(text: string): unknown;
}
