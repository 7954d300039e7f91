// Labelled form fields. Each takes a `value` and an `onChange` that receives the new value.

import { visible } from '../lib/format.js';
import { html, useId, useState } from '../lib/ui.js';
import { Icon } from './icon.js';

const VERBATIM = { autocomplete: 'off', autocapitalize: 'off', spellcheck: false };

/** Attributes for a field with a list of partitions. */
export const PARTITIONS_INPUT = {
  pattern: ' *\\d+( *, *\\d+)* *', placeholder: 'All', title: 'Indexes, such as 0,3',
};

/** The node parses a typed time without an offset in this zone, because the console shows local times. */
export const TIME_ZONE = Intl.DateTimeFormat().resolvedOptions().timeZone;

/** Attributes for a field with a position. */
export const POSITION_INPUT = {
  label: 'Position',
  placeholder: '-15m, 2026-03-01 12:00 or 4200',
  title: `A time or an offset. A time without a UTC offset is in ${TIME_ZONE}.`,
  required: true,
};

/** Returns the values of a form, a function that returns the properties for one field, and a setter for several. */
export function useForm(initial) {
  const [values, setValues] = useState(initial);
  const change = (changes) => setValues((old) => ({ ...old, ...changes }));
  return [values, (name) => ({ value: values[name], onChange: (value) => change({ [name]: value }) }), change];
}

/** Returns the number in an optional field. */
export const optionalNumber = (text) => (text === '' ? undefined : Number(text));

function Field({ label, hint, children: control }) {
  const id = useId();
  return html`
    <div class="field">
      <label for=${id}>${label}</label>
      ${control({ id, 'aria-describedby': hint && `${id}-hint` })}
      ${hint && html`<p class="hint" id=${`${id}-hint`}>${hint}</p>`}
    </div>`;
}

export const Input = ({ label, hint, onChange, tag = 'input', ...rest }) => html`
  <${Field} label=${label} hint=${hint}>
    ${(ids) => html`<${tag} ...${VERBATIM} ...${ids} ...${rest} onInput=${(event) => onChange(event.target.value)} />`}
  <//>`;

/** An option is a value, or a pair of a value and a label. */
export const Select = ({ label, hint, options, onChange, ...rest }) => html`
  <${Field} label=${label} hint=${hint}>
    ${(ids) => html`
      <select ...${ids} ...${rest} onChange=${(event) => onChange(event.target.value)}>
        ${options.map((option) => (Array.isArray(option) ? option : [option, visible(option)]))
          .map(([value, text]) => html`<option key=${value} value=${value}>${text}</option>`)}
      </select>`}
  <//>`;

export const Checkbox = ({ label, value, onChange }) => html`
  <label class="checkbox">
    <input type="checkbox" checked=${value} onChange=${(event) => onChange(event.target.checked)} />${label}
  </label>`;

/** The field that the key `/` focuses. */
export const SearchBox = ({ label, value, onChange }) => html`
  <div class="search">
    <${Icon} name="search" />
    <input type="search" aria-label=${label} aria-keyshortcuts="/" placeholder=${label} ...${VERBATIM}
      value=${value} onInput=${(event) => onChange(event.target.value)} />
    <kbd aria-hidden="true">/</kbd>
  </div>`;

/** Edits a list of `[name, value]`. `noun` is such as `Config`, and `names` are suggestions. */
export function Pairs({ noun, hint, names = [], value: pairs, onChange }) {
  const listId = useId();
  const input = (index, side, attributes) => html`
    <input ...${VERBATIM} ...${attributes} value=${pairs[index][side]}
      onInput=${(event) => onChange(pairs.with(index, pairs[index].with(side, event.target.value)))} />`;
  const add = ({ currentTarget: { parentElement } }) => {
    onChange([...pairs, ['', '']]);
    setTimeout(() => [...parentElement.querySelectorAll('.pair input:first-child')].at(-1)?.focus());
  };
  const remove = (index, { currentTarget }) => {
    currentTarget.closest('fieldset').querySelector(':scope > button').focus();
    onChange(pairs.toSpliced(index, 1));
  };
  return html`
    <fieldset>
      <legend>${noun}s</legend>
      ${pairs.map(([, value], index) => html`
        <div class="pair">
          ${input(index, 0, {
            'aria-label': `${noun} name ${index + 1}`, placeholder: 'Name', list: listId, required: value !== '',
          })}
          ${input(index, 1, { 'aria-label': `${noun} value ${index + 1}`, placeholder: 'Value' })}
          <button type="button" class="icon-button" aria-label=${`Remove ${noun.toLowerCase()} ${index + 1}`}
            onClick=${(event) => remove(index, event)}><${Icon} name="close" /></button>
        </div>`)}
      <button type="button" class="button small" onClick=${add}>Add ${noun.toLowerCase()}</button>
      ${hint && pairs.length > 0 && html`<p class="hint">${hint}</p>`}
      <datalist id=${listId}>${names.map((name) => html`<option value=${name} />`)}</datalist>
    </fieldset>`;
}

/** Returns the pairs that have a name. */
export const namedPairs = (pairs) => pairs.filter(([name]) => name !== '');
