// The live page of a node. It shows what the HTTP API says, and knows nothing else.

import { ALERTS_MS, refreshFailures, refreshFindings, showAlerts } from "./alerts.js";
import { forgetToken, MEMBERS_MS, poll, pollSoon, QUEUES_MS, RETRY_MS } from "./api.js";
import { refreshClients } from "./clients.js";
import { saveConsumer, showConsumers } from "./consumers.js";
import { byId, fieldById } from "./dom.js";
import { refreshElectors } from "./electors.js";
import { followEvents, keepEventStop } from "./events.js";
import { findJob } from "./jobs.js";
import { dead, openDead, refreshKept, sendAgain } from "./kept.js";
import { showMap } from "./map.js";
import { filterBy, membersMet, readAddress, refreshMembers, showInternal, showMembers } from "./members.js";
import { refreshPrograms } from "./programs.js";
import { refreshJobs, refreshQueues, showQueues } from "./queues.js";
import { chooseSpan, refreshRates } from "./rates.js";
import { refreshRoles } from "./roles.js";
import { refreshSchedules, showFirstSchedules, showNextSchedules, showPreviousSchedules } from "./schedules.js";
import { refreshAudience, showHolders, submitMessage } from "./send.js";
import { mesh, view } from "./state.js";
import { startTail, stopTail, togglePause } from "./tail.js";

for (const choice of byId("lists").querySelectorAll("button")) {
  choice.addEventListener("click", () => {
    view.list = choice.value;
    showMembers();
  });
}
for (const choice of byId("spans").querySelectorAll("button")) {
  choice.addEventListener("click", () => chooseSpan(Number(choice.value)));
}
byId("filter").addEventListener("input", () => filterBy(fieldById("filter").value));
byId("queue-filter").addEventListener("input", () => showQueues());
byId("job-form").addEventListener("submit", (submit) => {
  submit.preventDefault();
  findJob();
});
byId("job-id").addEventListener("input", () => fieldById("job-id").value || findJob());
byId("with-internal").addEventListener("change", () => showInternal(fieldById("with-internal").checked));
byId("with-links").addEventListener("change", () => {
  byId("event-list").classList.toggle("calm", !fieldById("with-links").checked);
  keepEventStop();
});
byId("message").addEventListener("input", showHolders);
for (const event of ["focus", "input"]) byId("role").addEventListener(event, () => pollSoon("audience"));
byId("message").addEventListener("submit", submitMessage);
byId("payload").addEventListener("keydown", (press) => {
  if (press.key === "Enter" && (press.ctrlKey || press.metaKey)) byId("submit").click();
});
byId("tail-form").addEventListener("submit", (submit) => {
  submit.preventDefault();
  startTail();
});
byId("tail-pause").addEventListener("click", togglePause);
byId("tail-stop").addEventListener("click", () => stopTail("Stopped."));
byId("consumers").addEventListener("toggle", showConsumers);
byId("consumer-form").addEventListener("submit", saveConsumer);
byId("schedules").addEventListener("toggle", () => pollSoon("schedules"));
byId("schedule-filter").addEventListener("input", showFirstSchedules);
byId("schedule-next").addEventListener("click", showNextSchedules);
byId("schedule-previous").addEventListener("click", showPreviousSchedules);
byId("dead-again").addEventListener(
  "click",
  () => confirm(`Send all dead letters of ${dead.role} again?`) && sendAgain(dead.role, ""),
);
byId("dead-more").addEventListener("click", () => openDead(dead.role, dead.next));
byId("dead-close").addEventListener("click", () => {
  byId("dead").hidden = true;
});
new ResizeObserver(() => showMap([...mesh.members.values()])).observe(byId("map"));

byId("change-token").addEventListener("click", forgetToken);

poll("members", refreshMembers, MEMBERS_MS);
// All else names nodes as the members do, and so waits for the first answer.
membersMet.then(() => {
  if (location.hash) readAddress();
  addEventListener("hashchange", readAddress);
  poll("rates", refreshRates, MEMBERS_MS);
  poll("roles", refreshRoles, MEMBERS_MS);
  poll("audience", refreshAudience, MEMBERS_MS);
  poll("queues", refreshQueues, QUEUES_MS);
  poll("jobs", refreshJobs, QUEUES_MS);
  poll("programs", refreshPrograms, QUEUES_MS);
  poll("kept", refreshKept, QUEUES_MS);
  poll("schedules", refreshSchedules, MEMBERS_MS);
  poll("electors", refreshElectors, MEMBERS_MS);
  poll("clients", refreshClients, MEMBERS_MS);
  poll("failures", refreshFailures, MEMBERS_MS);
  poll("findings", refreshFindings, MEMBERS_MS);
  poll("alerts", showAlerts, ALERTS_MS);
  poll("events", followEvents, RETRY_MS);
});
