/// <reference lib="esnext.disposable" preserve="true" />

/** The client of a Rolecast node, for Node.js and browsers. Begin with {@link Mesh}. */

export type { Addresses, MeshOptions } from "./caller.js";
export type { BackOff, Duration, Moment } from "./durations.js";
export {
  Closed,
  JobFailed,
  MayHaveArrived,
  NotSent,
  RolecastError,
  Unreachable,
} from "./errors.js";
export type { Loss, MeshEvent, Message, OwnerEvent, RoleEvent } from "./events.js";
export { addHeaders, type MessageHeaders } from "./headers.js";
export type { Job, Part } from "./job.js";
export type { ApiObject, ConsumerSettings, DeadLetter, Kept, KeptMessage } from "./kept.js";
export { Mesh, type VisitorOptions, type VisitorToken } from "./mesh.js";
export type { Ownership, OwnOptions } from "./ownership.js";
export { json, type Payload, type Received } from "./payload.js";
export type { ListenOptions } from "./role-reader.js";
export type {
  Schedule,
  ScheduledJob,
  ScheduleInfo,
  ScheduleOptions,
  ScheduleSkips,
  ScheduleTrouble,
} from "./schedules.js";
export type {
  NoReply,
  Outgoing,
  PublishManyOptions,
  PublishOptions,
  Reply,
  RequestAllOptions,
  RequestOptions,
  SendManyOptions,
  SendOptions,
} from "./sending.js";
export type { Sent } from "./sent.js";
export type { Stream } from "./stream.js";
export type { SubmitOptions } from "./submitting.js";
export type { JobPhase, JobState, JobStatus, Result, Ticket } from "./ticket.js";
export type { Abortable } from "./time.js";
export type { Token } from "./token.js";
export type { Handler, WorkOptions } from "./worker.js";
