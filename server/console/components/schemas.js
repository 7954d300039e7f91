// Parts of pages that show schemas.

import * as commands from '../lib/commands.js';
import { diffLines } from '../lib/diff.js';
import { count } from '../lib/format.js';
import { MAX_PRETTY_LENGTH, prettySchema } from '../lib/registry.js';
import { useResource } from '../lib/resource.js';
import { links } from '../lib/router.js';
import { html, useMemo, useState } from '../lib/ui.js';
import { Empty, Notice } from './states.js';
import { Text } from './text.js';

const FIRST_SHOWN_LINES = 500;
const MAX_SHOWN_LINES = 16_000;
const MAX_LINE_LENGTH = 2_000;
const SIGNS = { added: '+', removed: '−' };

/** Says why the registry accepts no changes, if that is so. */
export function ReadOnlyNotice({ state }) {
  if (state === 'mirrored') {
    return html`
      <${Notice}>
        <strong>The registry is read-only.</strong> A <a href="#/mirrors">mirror</a> copies its topic
        ${' '}<code>_schemas</code> from another cluster. Register schemas there. After a promotion or a failover,
        run <code>${commands.takeOverRegistry()}</code>.
      <//>`;
  }
  if (state === 'restoring') {
    return html`
      <${Notice}>
        <strong>The registry is read-only.</strong> A restore has not written all schemas yet. If it has stopped,
        run <code>corelog remote restore</code> again.
      <//>`;
  }
  return state === 'foreign' && html`
    <${Notice}>
      <strong>The registry is read-only.</strong> Another registry has written its topic <code>_schemas</code>. To
      register schemas here, stop that registry and run <code>${commands.takeOverRegistry()}</code>.
    <//>`;
}

/** Links to the subjects of a topic's keys and values, if they exist. */
export function SubjectLinks({ topic }) {
  const { data } = useResource('/registry/subjects', { query: { subjectPrefix: `${topic}-` } });
  const subjects = [[`${topic}-key`, 'Key schema'], [`${topic}-value`, 'Value schema']];
  return html`
    <span class="tabs-end">
      ${subjects.map(([name, label]) => data?.includes(name) && html`<a href=${links.subject(name)}>${label}</a>`)}
    </span>`;
}

function Line({ row: { kind, text, length, oldNumber, newNumber }, isDiff }) {
  if (kind === 'skipped') return html`<tr class=${kind}><td colspan="4">${count(length, 'unchanged line')}</td></tr>`;
  return html`
    <tr class=${kind}>
      ${isDiff && html`<td class="line-number">${oldNumber}</td>`}
      <td class="line-number">${newNumber}</td>
      ${isDiff && html`<td class="sign">${SIGNS[kind]}</td>`}
      <td class="line"><${Text} value=${text} max=${MAX_LINE_LENGTH} isMultiline /></td>
    </tr>`;
}

const Lines = ({ label, rows, isDiff, isCut, onMore }) => html`
  <div class="lines" tabindex="0">
    <table aria-label=${label}>
      <tbody>${rows.map((row) => html`<${Line} row=${row} isDiff=${isDiff} />`)}</tbody>
    </table>
  </div>
  ${isCut && html`
    <div class="card-footer">
      ${rows.length < MAX_SHOWN_LINES
        ? html`<button type="button" class="button small" onClick=${onMore}>Show more</button>`
        : html`<span class="hint">The rest is not shown. <code>corelog schema get</code> prints a whole schema.</span>`}
    </div>`}`;

function useLines(version) {
  return useMemo(() => {
    const text = prettySchema(version);
    return { lines: text.split(/\r?\n/), isComplete: text.length <= MAX_PRETTY_LENGTH };
  }, [version.schema]);
}

/** The text of a version, with line numbers. */
export function SchemaText({ version }) {
  const [maxRows, setMaxRows] = useState(FIRST_SHOWN_LINES);
  const { lines } = useLines(version);
  // The page renders again after each poll, and the same element is not compared again.
  return useMemo(() => {
    const rows = lines.slice(0, maxRows).map((text, index) => ({ kind: 'same', text, newNumber: index + 1 }));
    return html`
      <${Lines} label="Schema" rows=${rows} isCut=${lines.length > maxRows} onMore=${() => setMaxRows(2 * maxRows)} />`;
  }, [lines, maxRows]);
}

/** The lines that differ between two versions. */
export function SchemaDiff({ from, to }) {
  const [maxRows, setMaxRows] = useState(FIRST_SHOWN_LINES);
  const before = useLines(from);
  const after = useLines(to);
  return useMemo(() => {
    const { rows, added, removed, isMinimal, isCut } = diffLines(before.lines, after.lines, maxRows);
    const referencesOf = (version) => JSON.stringify(version.references ?? []);
    return html`
      ${referencesOf(from) !== referencesOf(to) && html`<${Notice}>The references of these versions differ.<//>`}
      ${!(before.isComplete && after.isComplete) && html`
        <${Notice} tone="warning">The schemas are too long, so only their beginnings are compared.<//>`}
      ${!isMinimal && html`
        <${Notice} tone="warning">
          The versions differ too much to match their lines. All lines from the first change to the last are shown as
          changed.
        <//>`}
      ${added + removed === 0 ? html`<${Empty} title="The texts are the same" />` : html`
        <p class="hint card-body">${count(added, 'line')} added, ${count(removed, 'line')} removed</p>
        <${Lines} label="Differences" rows=${rows} isDiff isCut=${isCut} onMore=${() => setMaxRows(2 * maxRows)} />`}`;
  }, [before, after, maxRows]);
}
