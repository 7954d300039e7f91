import { number } from '../lib/format.js';
import { classes, html } from '../lib/ui.js';
import { Empty, Loaded } from './states.js';

/**
 * A column is `{title, cell, kind, width}`, where `cell` renders a row. The kind `number` aligns right, and `text`
 * takes a share of the remaining width and truncates its content. A false column is left out.
 */
export function Table({ label, columns, rows, rowKey, onRowClick }) {
  const shown = columns.filter(Boolean);
  return html`
    <div class="table-scroll">
      <table aria-label=${label} class=${classes(onRowClick && 'clickable')}>
        <thead>
          <tr>
            ${shown.map((it) => html`<th scope="col" class=${it.kind} style=${{ width: it.width }}>${it.title}</th>`)}
          </tr>
        </thead>
        <tbody>
          ${rows.map((row, index) => html`
            <tr key=${rowKey ? rowKey(row) : index} onClick=${onRowClick && (() => onRowClick(row))}>
              ${shown.map((column) => html`<td class=${column.kind}>${column.cell(row)}</td>`)}
            </tr>`)}
        </tbody>
      </table>
    </div>`;
}

export const column = (title, cell) => ({ title, cell });
export const numberColumn = (title, cell) => ({ title, cell, kind: 'number' });
export const textColumn = (title, width, cell) => ({ title, cell, width, kind: 'text' });
export const actionColumn = (cell) =>
  ({ title: html`<span class="visually-hidden">Actions</span>`, cell, kind: 'row-actions' });

function Pager({ label, page, paging: { skipped, previous, next } }) {
  if (!previous && !next) return null;
  const range = page.items.length > 0 ? `${number(skipped + 1)}–${number(skipped + page.items.length)}` : 'None';
  // A disabled button would lose the keyboard focus.
  const button = (text, onClick) => html`
    <button type="button" class="button small" aria-disabled=${!onClick} onClick=${onClick || null}>${text}</button>`;
  return html`
    <nav class="card-footer" aria-label=${`Pages of ${label}`}>
      <span class="hint">${range} of ${number(page.total)}</span>
      <div class="actions">${button('Previous', previous)}${button('Next', next)}</div>
    </nav>`;
}

/** A table for a resource with `items`, in all its states. `empty` is a title, or the whole empty state. */
export const ResourceTable = ({ resource, empty, ...table }) => html`
  <${Loaded} resource=${resource}>
    ${(page) => html`
      ${page.items.length > 0 && html`<${Table} rows=${page.items} ...${table} />`}
      ${page.items.length === 0 && (typeof empty === 'string' ? html`<${Empty} title=${empty} />` : empty)}
      ${resource.paging && html`<${Pager} label=${table.label} page=${page} paging=${resource.paging} />`}`}
  <//>`;
