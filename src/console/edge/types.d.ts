// Types of the status page. scripts/checks/console.sh generates the imported file from the gateway's openapi.json.

type Paths = import("../../../.work/console/edge").paths;
type Api = import("../../../.work/console/edge").components["schemas"];

/** The elements that are more than an `HTMLElement`, by ID. */
interface Elements {
  device: HTMLInputElement;
  "token-form": HTMLDialogElement;
  "token-text": HTMLInputElement;
}

type LaneStatus = Api["LaneStatus"];
type Trouble = [kind: string, headline?: Child, ...details: Child[]];

// openapi.json does not describe `downlink`. The cloud's describes the models, which a gateway reports unchanged.

type ModelStatus = import("../../../.work/console/cloud").components["schemas"]["ModelStatus"];
type Configuration = { sha256?: string; version?: number; number: number };

interface Downlink {
  open: boolean;
  local_only: boolean;
  link: Api["LinkStatus"];
  committed: Configuration;
  trial?: Configuration & { stage: string; seconds_left?: number; last_failure?: string };
  last?: { number: number; outcome: string; reason: string; detail?: string };
  refused?: { reason: string; detail?: string; age_seconds: number };
  models?: ModelStatus[];
  models_wait_for?: string;
}

type Status = Api["Status"] & { downlink: Downlink };
