// The states of mirrors and of their copies, and the notice on a topic that is a copy.

import { path } from '../lib/api.js';
import { capitalize, number } from '../lib/format.js';
import { ifMissing } from '../lib/registry.js';
import { allPagesOf, get, RARE_MS, SLOW_MS, useIfPermitted, useResource } from '../lib/resource.js';
import { links } from '../lib/router.js';
import { html } from '../lib/ui.js';
import { state } from './health.js';
import { Notice } from './states.js';
import { Name } from './text.js';

/** A mirror is behind from this lag on, as for the alert CorelogMirrorLagging. */
const BEHIND_MS = 300_000;

export function mirrorState({ partitions, problems, lag_ms, is_paused, is_finished }) {
  if (partitions.stopped > 0) return state('danger', `${number(partitions.stopped)} stopped`, links.explain());
  if (is_finished) return partitions.sealing > 0 ? state('info', 'Sealing') : state('neutral', 'Finished');
  if (is_paused) return state('warning', 'Paused', links.explain());
  if (problems.length > 0) return state('danger', 'Failing', links.explain());
  if (partitions.promoting > 0) return state('info', 'Promoting', links.explain());
  if (lag_ms === null && partitions.mirroring > 0) return state('warning', 'Lag unknown', links.explain());
  return lag_ms >= BEHIND_MS ? state('warning', 'Behind') : state('ok', 'Mirroring');
}

const TONES = { mirroring: 'ok', promoting: 'info', sealing: 'info', writable: 'neutral', stopped: 'danger' };

/** The state of one topic of `mirror`. */
export function copyState({ name, state: phase, lag_ms, problem }, mirror) {
  const href = links.explain('topic', name);
  if (phase === 'mirroring' || phase === 'promoting') {
    if (mirror.is_paused) return state('warning', 'Paused', href);
    if (problem || mirror.problems.length > 0) return state('danger', 'Failing', href);
  }
  if (phase === 'mirroring' && lag_ms === null) return state('warning', 'Lag unknown', href);
  if (phase === 'mirroring' && lag_ms >= BEHIND_MS) return state('warning', 'Behind', href);
  return state(TONES[phase] ?? 'warning', capitalize(phase ?? 'ignored'), phase === 'stopped' && href);
}

const isFault = ({ tone }) => tone === 'danger' || tone === 'warning';

async function readFaults(target, { query: { withTopics }, signal }) {
  const readAll = async (list) => (await allPagesOf(get)(list, { query: { limit: 500 }, signal })).items;
  const faulty = (await readAll(target)).filter((mirror) => isFault(mirrorState(mirror)));
  const topics = new Map();
  for (const mirror of withTopics ? faulty : []) {
    for (const topic of await readAll(path`/mirrors/${mirror.name}/topics`).catch(ifMissing([]))) {
      const it = copyState(topic, mirror);
      if (topic.state && isFault(it)) topics.set(topic.name, { ...it, text: `Mirror: ${it.text.toLowerCase()}` });
    }
  }
  return { mirrors: faulty.map((mirror) => ({ name: mirror.name, ...mirrorState(mirror) })), topics };
}

/**
 * Returns a resource with the names and states of the `mirrors` that do not keep up. With `withTopics`, its `topics`
 * maps the names of the affected copies to their states. It is read only while the overview is healthy.
 */
export function useMirrorFaults({ data: overview }, withTopics) {
  const isWanted = Boolean(overview?.healthy && overview.may_describe_cluster);
  const options = { query: { withTopics }, everyMs: SLOW_MS, keepsData: true, read: readFaults };
  return useResource(isWanted && '/mirrors', options);
}

/** Absent unless `topic` is a copy and the caller has Describe on the cluster. */
export function CopyNotice({ cluster, topic }) {
  const { data } = useIfPermitted(cluster, useResource, '/mirrors', { query: { topic }, everyMs: RARE_MS });
  const mirror = data?.items[0];
  if (!mirror) return null;
  const hasStopped = mirror.stopped.some((it) => it.topic === topic);
  const isIdle = mirror.is_paused || mirror.problems.length > 0;
  const activity = isIdle ? `is ${mirror.is_paused ? 'paused' : 'failing'}` : 'copies it from another cluster';
  return html`
    <${Notice} tone=${hasStopped || isIdle ? 'warning' : 'info'}>
      <strong>This topic is a copy.</strong> It rejects producers until a promotion or a failover. The mirror
      ${' '}<a href=${links.mirror(mirror.name)}><${Name} value=${mirror.name} /></a>
      ${hasStopped ? ' has stopped copying one or more of its partitions.' : ` ${activity}.`}
    <//>`;
}
