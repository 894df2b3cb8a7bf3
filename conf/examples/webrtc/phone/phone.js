// A small web phone. `npm install && npm run build` bundles it with JsSIP for index.html.
import JsSIP from "jssip";

// No STUN server is needed, because the browser connects to the media relay's public address.
const MEDIA = { mediaConstraints: { audio: true, video: false } };
const { account, dialer } = document.forms;
const sessions = new Set();
let agent;

const showStatus = (text) => (document.getElementById("status").textContent = text);
window.addEventListener("error", (event) => showStatus(event.message));

account.addEventListener("submit", (event) => {
  event.preventDefault();
  agent?.stop();
  agent = new JsSIP.UA({
    sockets: [new JsSIP.WebSocketInterface(account.server.value)],
    uri: `sip:${account.address.value}`,
    password: account.password.value,
  });
  agent.on("registered", () => {
    [account.hidden, dialer.hidden] = [true, false];
    showStatus("Registered");
  });
  agent.on("registrationFailed", ({ cause }) => showStatus(`Registration failed: ${cause}`));
  agent.on("disconnected", () => showStatus("No connection. Does the browser trust the server's certificate?"));
  agent.on("newRTCSession", ({ session }) => showCall(session));
  agent.start();
});

dialer.addEventListener("submit", (event) => {
  event.preventDefault();
  holdCalls();
  agent.call(dialer.number.value, MEDIA);
});

function holdCalls() {
  sessions.forEach((session) => session.hold());
}

function transfer(session, target, options) {
  const refer = session.refer(target, options);
  refer.on("requestFailed", ({ cause }) => showStatus(`Transfer rejected: ${cause}`));
  refer.on("failed", ({ status_line }) => showStatus(`Transfer failed: ${status_line.reason_phrase}`));
}

function buttonActions(session) {
  return {
    answer() {
      holdCalls();
      session.answer(MEDIA);
    },
    hold: () => (session.isOnHold().local ? session.unhold() : session.hold()),
    dtmf: () => session.sendDTMF(dialer.number.value, { transportType: "RFC2833" }),
    blind: () => transfer(session, dialer.number.value),
    attended() {
      const other = [...sessions].find((item) => item !== session && item.isEstablished());
      if (other) transfer(session, other.remote_identity.uri, { replaces: other });
      else showStatus("Call the transfer target first");
    },
    end: () => session.terminate(),
  };
}

function showCall(session) {
  const row = document.getElementById("call").content.firstElementChild.cloneNode(true);
  const button = (name) => row.querySelector(`[name=${name}]`);
  row.querySelector("strong").textContent = session.remote_identity.uri.user;
  for (const [name, action] of Object.entries(buttonActions(session))) button(name).onclick = action;
  button("answer").hidden = session.direction === "outgoing";
  document.getElementById("calls").append(row);
  sessions.add(session);

  const playAudio = (connection) =>
    connection.addEventListener("track", ({ track }) => {
      if (track.kind === "audio") row.querySelector("audio").srcObject = new MediaStream([track]);
    });
  if (session.connection) playAudio(session.connection);
  else session.on("peerconnection", ({ peerconnection }) => playAudio(peerconnection));

  session.on("accepted", () => ([button("answer").hidden, row.querySelector("span").hidden] = [true, false]));
  for (const name of ["hold", "unhold"]) {
    session.on(name, () => (button("hold").textContent = session.isOnHold().local ? "Resume" : "Hold"));
  }
  for (const name of ["ended", "failed"]) {
    session.on(name, ({ cause }) => {
      sessions.delete(session);
      row.remove();
      showStatus(`Call ended: ${cause}`);
    });
  }
}
