// Displays one training request, with the information and controls that the owner needs to decide on it.

import { html, useEffect, useRef, useState } from "../lib/preact.js";
import { Audit } from "./audit.js";
import { Budget } from "./budget.js";
import { Decide } from "./decide.js";

/** `given` is a RequestSummary (p2pfl/desk/requests/summary.py) with added `details`. For `audit`, see audit.js. */
export function Request({ given, audit, act }) {
  const [request, setRequest] = useLatestRequest(given);
  const statusElement = useRef(null);
  useEffect(() => scrollTo(0, 0), []);
  const decide = async (decision, fields) => {
    setRequest((await act(decision, { id: request.id, ...fields })).request);
    statusElement.current.focus();
  };
  const { id, title, verdict, facts, result, budgets, inquiries, details, who } = request;
  return html`
    <article class="request">
      <p><a href="#desk/requests">All requests</a></p>
      <h3><bdi>${title}</bdi></h3>
      <p class="standing" role="status" tabindex="-1" ref=${statusElement}>${request.standing}</p>
      ${verdict && html`<${Verdict} ...${verdict} />`}
      <${Facts} facts=${[...result, ...facts]} />
      ${budgets.map((budget) => html`<${Budget} key=${budget.title} ...${budget} />`)}
      ${inquiries.length > 0 && html`<${Inquiries} who=${who} inquiries=${inquiries} />`}
      ${
        request.decisions.length > 0 &&
        !request.is_study &&
        html`
          <section aria-labelledby="audit">
            <h4 id="audit">What this training could reveal about individuals</h4>
            <${Audit} audit=${audit} start=${() => act("audit", { id })} stop=${() => act("stop-audit", { id })} />
          </section>
        `
      }
      <${Decide} request=${request} decide=${decide} />
      <details>
        <summary>Technical details</summary>
        <${Facts} facts=${details} />
      </details>
    </article>
  `;
}

/** Returns [request, setRequest]. A request set after a decision is used until the server streams a newer state. */
function useLatestRequest(given) {
  const [decided, setDecided] = useState({});
  const streamed = JSON.stringify(given);
  const setRequest = (request) => setDecided({ before: streamed, request });
  return [decided.before === streamed ? decided.request : given, setRequest];
}

function Verdict({ level, title, text }) {
  return html`
    <div class="risk" data-level=${level}>
      <h4>${title}</h4>
      <p>${text}</p>
    </div>
  `;
}

function Facts({ facts }) {
  return html`
    <dl class="told">
      ${facts.map(
        ([title, text]) => html`
          <div>
            <dt>${title}</dt>
            <dd>${text}</dd>
          </div>
        `,
      )}
    </dl>
  `;
}

function Inquiries({ who, inquiries }) {
  return html`
    <section aria-label="Questions and answers">
      <h4>Questions and answers</h4>
      <${Facts}
        facts=${inquiries.flatMap(({ text, answer }) => [
          ["You", text],
          [who, answer || "No answer yet."],
        ])}
      />
    </section>
  `;
}
