// The "Networks and people" tab: lists the members of each network, invites members by a short code, and bans them.

import { html, useEffect, useRef, useState } from "../lib/preact.js";
import { count, stateLabel } from "../format.js";
import { useActionState, ErrorMessage } from "../action_state.js";

// For peers that are not training.
const ACTIVITY_LABELS = { serves: "serving data", looks: "searching for data", forwards: "forwarding connections" };
const MAX_MESH_MEMBERS = 12; // in a larger network, a member at another site may have no link to this site
const POLL_INTERVAL_MS = 1500;

/** Displays the tab. `state` comes from PeopleTab.state, and `act(action, payload)` runs one of its actions. */
export function People({ state, act }) {
  const { networks = [], invitation, trouble, shutting_out: consequences = [] } = state;
  const [messages, setMessages] = useState([]); // the result of the last action
  const [showsForms, setShowsForms] = useState(false);
  const message = useRef(null);
  useEffect(() => {
    // The focused form was removed, so move the focus to the result.
    if (messages.length && document.activeElement === document.body) message.current.focus();
  }, [messages]);
  useEffect(() => {
    if (networks.length === 0) setMessages([]); // the last network was removed
  }, [networks.length]);
  const hasNoNetwork = networks.length === 0 && messages.length === 0;
  const onEntered = (network, how) => {
    setShowsForms(false);
    const made = `The network ${network} was created. You can now invite members.`;
    setMessages([how === "made" ? made : `This machine has joined ${network}.`]);
  };
  return html`
    <div class="people">
      <div role="status" class="told" tabindex="-1" ref=${message}>
        ${messages.map((sentence) => html`<p>${sentence}</p>`)}
      </div>
      ${trouble && html`<p class="wrong">${trouble}</p>`}
      ${networks.map(
        (network) => html`
          <${Network}
            key=${network.name}
            ...${network}
            invitation=${invitation?.network === network.name ? invitation : null}
            consequences=${consequences}
            act=${act}
            setMessages=${setMessages}
          />
        `,
      )}
      ${
        hasNoNetwork &&
        html`<p>
          People who train together must be members of the same network. This machine has not joined a network yet. Join
          an existing network, or create your own.
        </p>`
      }
      ${
        networks.length > 0 &&
        html`<button class="plain" aria-expanded=${showsForms} onClick=${() => setShowsForms(!showsForms)}>
          Join or create another network
        </button>`
      }
      ${(showsForms || hasNoNetwork) &&
      html`<${JoinOrCreate} act=${act} onEntered=${onEntered} canRejoin=${networks.length > 0} />`}
    </div>
  `;
}

function Network({ name, people, more, invitation, consequences, act, setMessages }) {
  const [start, { busy, error }] = useActionState();
  const [memberToBan, setMemberToBan] = useState(null); // the member whose ban awaits confirmation
  const clicked = useRef(false);
  const [size, setSize] = useState({ machines: 1, minutes: 10 });
  const sizeField = (label, key, max) => html`<label>
    ${label}${" "}
    <input type="number" min="1" max=${max} required defaultValue=${size[key]}
      onInput=${(event) => setSize({ ...size, [key]: Number(event.target.value) })} />
  </label>`;
  const invite = (event) => {
    event.preventDefault();
    clicked.current = true;
    setMessages([]);
    start(() => act("invite", { network: name, ...size }));
  };
  const close = () => start(() => act("withdraw"));
  return html`
    <section aria-label="Network ${name}">
      <h3>Network <bdi>${name}</bdi></h3>
      ${people.length === 0 && html`<p>This network has no other members yet.</p>`}
      ${people.length > 0 && html`<${Members} people=${people} ban=${setMemberToBan} />`}
      ${more > 0 &&
      html`<p class="soft">Not shown: ${count(more, "more member")}. To see all members, run p2pfl network list.</p>`}
      ${
        invitation
          ? html`<${Invitation}
              ...${invitation}
              focus=${clicked.current}
              busy=${busy}
              invite=${invite}
              close=${close}
            />`
          : html`<form class="actions" onSubmit=${invite}>
              <button class="main" disabled=${busy}>${busy ? "One moment …" : "Invite somebody"}</button>
              ${sizeField("Machines", "machines", 4096)} ${sizeField("Minutes", "minutes", 60)}
            </form>`
      }
      <${ErrorMessage} text=${error} />
      ${
        memberToBan &&
        html`<${BanDialog}
          network=${name}
          person=${memberToBan}
          consequences=${consequences}
          act=${act}
          setMessages=${setMessages}
          close=${() => setMemberToBan(null)}
        />`
      }
    </section>
  `;
}

function Members({ people, ban }) {
  const hasUnknownInviter = people.some((person) => !person.let_in && !person.here && !person.out);
  return html`
    <table>
      <thead>
        <tr>
          <th scope="col">Member</th>
          <th scope="col">Status</th>
          <th scope="col">Admitted</th>
          <th scope="col"><span class="unseen">Ban</span></th>
        </tr>
      </thead>
      <tbody>
        ${people.map(
          (person) => html`
            <tr key=${person.id}>
              <th scope="row">
                <bdi>${person.name}</bdi>${person.here && html` <span class="soft">(this machine)</span>`}
              </th>
              <td>${memberStatus(person, people.length > MAX_MESH_MEMBERS)}</td>
              <td><bdi>${person.let_in || "–"}</bdi></td>
              <td class="number">
                ${
                  !person.here &&
                  !person.out &&
                  html`<button class="plain" aria-label="Ban ${person.name}" onClick=${() => ban(person)}>
                    Ban …
                  </button>`
                }
              </td>
            </tr>
          `,
        )}
      </tbody>
    </table>
    ${
      hasUnknownInviter &&
      html`<p class="soft">
        A dash (–) marks a member who created the network or joined with a copy of its key file. There is no record of
        who passed on such a copy.
      </p>`
    }
  `;
}

function memberStatus({ present, doing, out }, isLarge) {
  if (out) return "banned";
  return present ? `online, ${ACTIVITY_LABELS[doing] ?? stateLabel(doing)}` : isLarge ? "not seen here" : "offline";
}

/**
 * Displays an invitation code, or the outcome of the invitation.
 *
 * @param state "open", "used", "spent" (after a failed attempt) or "over" (expired).
 * @param focus Whether the user has just requested this invitation.
 */
function Invitation({ network, code, line, note, minutes, state, steps, addresses, outcome, ...controls }) {
  const { machines, progress, focus, busy, invite, close } = controls;
  const uses = machines > 1 ? `${machines} machines` : "one person and one attempt";
  const heading = useRef(null);
  useEffect(() => {
    // The clicked button was removed, so focus the heading unless the user is typing elsewhere.
    const focused = document.activeElement;
    if (focus && (focused === document.body || heading.current.parentElement.contains(focused))) {
      heading.current.focus();
    }
  }, [code, state]);
  if (state === "open") {
    return html`
      <div class="invitation">
        <h4 tabindex="-1" ref=${heading}>Invitation to <bdi>${network}</bdi></h4>
        ${line &&
        html`<p>For a machine at another site, send this line. It is entered there in place of a code.</p>
          <p class="line">${line}</p>
          <p>A machine on the same local network can use this short code instead:</p>`}
        <p class="code">${code}</p>
        <p>This code is valid for ${uses}. It expires in ${count(minutes, "minute")}.</p>
        ${machines > 1 && html`<p role="status"><bdi>${progress}</bdi></p>`}
        <ol>
          ${steps.map((step) => html`<li>${step}</li>`)}
        </ol>
        <p class="soft">
          Share the code only with the people you are inviting, who will have the same rights as you. This code works only
          on the same local network, such as the same Wi-Fi. If the other machine does not find the invitation, also
          enter this address there:${" "}
          <bdi>${addresses.join(" or ")}</bdi>
        </p>
        ${note && html`<p class="soft">${note}</p>`}
        <div class="actions"><button disabled=${busy} onClick=${close}>Withdraw this code</button></div>
      </div>
    `;
  }
  const [first, ...more] = outcome.split(/(?<=\.) /); // split into sentences
  return html`
    <div class="invitation">
      <div role="status">
        <h4 tabindex="-1" ref=${heading}><bdi>${first}</bdi></h4>
        ${more.length > 0 && html`<p><bdi>${more.join(" ")}</bdi></p>`}
      </div>
      <div class="actions">
        <button class=${state === "used" ? "" : "main"} disabled=${busy} onClick=${invite}>
          ${state === "used" ? "Invite somebody else" : "Show a new code"}
        </button>
        <button disabled=${busy} onClick=${close}>Done</button>
      </div>
    </div>
  `;
}

/** Displays a dialog that explains the consequences of a ban and asks for confirmation. */
function BanDialog({ network, person, consequences, act, setMessages, close }) {
  const dialog = useRef(null);
  const [start, { busy, error }] = useActionState();
  useEffect(() => dialog.current.showModal(), []);
  const ban = async () => {
    const done = await start(() => act("shut_out", { network, id: person.id }));
    if (!done) return;
    setMessages(done.told);
    dialog.current.close();
  };
  return html`
    <dialog ref=${dialog} aria-labelledby="shut-out" onClose=${close}>
      <h3 id="shut-out">Ban <bdi>${person.name}</bdi> from <bdi>${network}</bdi>?</h3>
      <ul>
        ${consequences.map((sentence) => html`<li>${sentence}</li>`)}
      </ul>
      <${ErrorMessage} text=${error} />
      <div class="actions">
        <button disabled=${busy} onClick=${() => dialog.current.close()}>Keep ${person.name}</button>
        <button class="final" disabled=${busy} onClick=${ban}>
          ${busy ? "One moment …" : `Ban ${person.name}`}
        </button>
      </div>
    </dialog>
  `;
}

/**
 * Displays the forms for joining and for creating a network.
 *
 * @param onEntered Called on success with the network's name, and with "joined" or "made".
 * @param canRejoin Whether to offer rejoining a network that this machine already has a key for.
 */
function JoinOrCreate({ act, onEntered, canRejoin }) {
  return html`
    <div class="ways">
      <${Join} act=${act} onEntered=${onEntered} canRejoin=${canRejoin} />
      <${Create} act=${act} onEntered=${onEntered} />
    </div>
  `;
}

function Join({ act, onEntered, canRejoin }) {
  const open = useInvitations(act);
  const [code, setCode] = useState("");
  const [peer, setPeer] = useState("");
  const [replaceKey, setReplaceKey] = useState(false);
  const [start, { busy, error }] = useActionState();
  const join = async (event) => {
    event.preventDefault();
    const joined = await start(() => act("join", { code, peer, again: replaceKey }));
    if (joined) onEntered(joined.network, "joined");
  };
  return html`
    <form class="fields" aria-labelledby="join" onSubmit=${join}>
      <h3 id="join">Join a network</h3>
      <p role="status">${invitationStatus(open)}</p>
      <label>
        Code
        <input
          value=${code}
          onInput=${(event) => setCode(event.target.value)}
          placeholder="7-maple-violin"
          autocomplete="off"
          autocapitalize="none"
          spellcheck=${false}
          required
        />
        <span class="help">Ask a member of the network to click “Invite somebody” and send you the code or line.</span>
      </label>
      <details>
        <summary>If no invitation is found</summary>
        <label>
          Address of the inviting machine
          <input value=${peer} onInput=${(event) => setPeer(event.target.value)} placeholder="192.168.1.20:7500" />
          <span class="help">
            The inviting machine shows its address. You only need it if the two machines do not discover each other.
          </span>
        </label>
      </details>
      ${
        canRejoin &&
        html`<label class="check">
          <input type="checkbox" checked=${replaceKey} onChange=${(event) => setReplaceKey(event.target.checked)} />
          This machine was a member of that network before. Replace its key.
        </label>`
      }
      <${ErrorMessage} text=${error} />
      <div class="actions">
        <button class="main" disabled=${busy}>${busy ? "Joining …" : "Join"}</button>
      </div>
    </form>
  `;
}

/** Polls for open invitations while mounted. Returns the numbers that start their codes, or null until first known. */
function useInvitations(act) {
  const [open, setOpen] = useState(null);
  useEffect(() => {
    let timer;
    let isMounted = true;
    const poll = async () => {
      const result = await act("look").catch(() => ({ open: [] })); // `join` reports any error
      if (!isMounted) return;
      setOpen(result.open);
      timer = setTimeout(poll, POLL_INTERVAL_MS);
    };
    poll();
    return () => {
      isMounted = false;
      clearTimeout(timer);
    };
  }, []);
  return open;
}

function invitationStatus(open) {
  if (open === null) return "Searching for invitations on the local network …";
  if (open.length === 0) return "No open invitation was found nearby yet. A line from another site works anyway.";
  if (open.length === 1) return `An invitation is open. Its code begins with ${open[0]}.`;
  return `${count(open.length, "invitation")} are open. Their codes begin with ${open.join(", ")}.`;
}

function Create({ act, onEntered }) {
  const [name, setName] = useState("");
  const [start, { busy, error }] = useActionState();
  const create = async (event) => {
    event.preventDefault();
    const made = await start(() => act("make", { name }));
    if (made) onEntered(made.network, "made");
  };
  return html`
    <form class="fields" aria-labelledby="make" onSubmit=${create}>
      <h3 id="make">Create a network</h3>
      <p>You become its first member and can invite others.</p>
      <label>
        Name
        <input
          value=${name}
          onInput=${(event) => setName(event.target.value)}
          placeholder="clinics"
          maxlength="64"
          required
        />
        <span class="help">Only members can see the name.</span>
      </label>
      <${ErrorMessage} text=${error} />
      <div class="actions"><button disabled=${busy}>Create the network</button></div>
    </form>
  `;
}
