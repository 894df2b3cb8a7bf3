// A JsSIP phone controlled by a test: it polls for its next command and reports events.
import JsSIP from "jssip";

const say = (what) => fetch("/said", { method: "POST", body: what });
const { socket, user, domain } = Object.fromEntries(new URLSearchParams(location.search));
const phone = new JsSIP.UA({
  sockets: [new JsSIP.WebSocketInterface(socket)],
  uri: `sip:${user}@${domain}`,
  register_expires: 120,
});
const options = { mediaConstraints: { audio: true, video: false }, pcConfig: { iceServers: [] } };

phone.on("registered", () => say("registered"));
phone.on("registrationFailed", (event) => say(`registration failed: ${event.cause}`));
phone.on("newRTCSession", ({ session, originator }) => {
  session.on("confirmed", () => say("talking"));
  session.on("ended", (event) => say(`ended by ${event.originator}`));
  session.on("failed", (event) => say(`failed: ${event.cause}`));
  if (originator === "remote") session.answer(options);
  window.session = session;
});

// Report once 50 more RTP packets (one second of audio) have arrived.
async function listen() {
  const received = async () => {
    const all = [...(await window.session.connection.getStats()).values()];
    return all.find((one) => one.type === "inbound-rtp")?.packetsReceived ?? 0;
  };
  const before = await received();
  while ((await received()) < before + 50) await new Promise((done) => setTimeout(done, 100));
  say("hears");
}

phone.start();

for (;;) {
  const order = await (await fetch("/order")).text();
  if (order === "hang up") window.session.terminate();
  else if (order === "listen") listen();
  else if (order === "press 5") window.session.sendDTMF("5", { transportType: "RFC2833" });
  else if (order) phone.call(order, options);
}
