// JsSIP and SIP.js behind the interface of `softphone.Softphone`. Methods act on the latest call.
import JsSIP from "jssip";
import { Inviter, Registerer, UserAgent } from "sip.js";

class WebClient {
  calls = [];
  isRegistered = false;
  usesVideo = false;

  get call() { return this.calls.at(-1); }
  get constraints() { return { audio: true, video: this.usesVideo }; }
  is_registered() { return this.isRegistered; }
  use_video() { this.usesVideo = true; }
  states() { return this.calls.map((call) => this.stateOf(call)); }
  record(seconds) { return record(this.connection, seconds); }
  decoded_frames() { return decodedFrames(this.connection); }
  ice_responses() { return iceResponses(this.connection); }
  media_port() { return this.connection.getSenders()[0].transport.iceTransport.getSelectedCandidatePair().local.port; }
  hang_up() { this.end(this.call); }

  reset() {
    this.calls.splice(0).filter((call) => this.stateOf(call) !== "ended").forEach((call) => this.end(call));
    this.usesVideo = false;
    connections.length = 0;
    audioContext.suspend();
    return problems.splice(0);
  }
}

class JsSipClient extends WebClient {
  constructor(server, uri, password) {
    super();
    this.agent = new JsSIP.UA({ sockets: [new JsSIP.WebSocketInterface(server)], uri, password });
    this.agent.on("registered", () => (this.isRegistered = true));
    this.agent.on("newRTCSession", ({ session }) => this.calls.push(session));
    this.agent.start();
  }

  get connection() { return this.call.connection; }
  stateOf(call) {
    if (call.isEnded()) return "ended";
    if (call.isInProgress()) return "ringing";
    return call.status === call.C.STATUS_CONFIRMED && call.isReadyToReOffer() ? "up" : "negotiating";
  }
  dial(uri) { this.agent.call(uri, { mediaConstraints: this.constraints }); }
  answer() { this.call.answer({ mediaConstraints: this.constraints }); }
  end(call) { call.terminate(); }
  hold(isOn) { return new Promise((resolve) => this.call[isOn ? "hold" : "unhold"]({}, () => resolve())); }
  restart_ice() {
    return new Promise((resolve) => this.call.renegotiate({ rtcOfferConstraints: { iceRestart: true } }, () => resolve()));
  }
  transfer(uri) { this.call.refer(uri); }
  join_calls() { this.calls.at(-2).refer(this.call.remote_identity.uri, { replaces: this.call }); }
}

class SipJsClient extends WebClient {
  constructor(server, uri, password) {
    super();
    this.agent = new UserAgent({
      uri: UserAgent.makeURI(uri),
      authorizationPassword: password,
      transportOptions: { server },
      logBuiltinEnabled: false,
      sessionDescriptionHandlerFactoryOptions: { iceGatheringTimeout: 1000, peerConnectionConfiguration: { iceServers: [] } },
      delegate: { onInvite: (invitation) => this.calls.push(invitation) },
    });
    const requestDelegate = { onAccept: () => (this.isRegistered = true) };
    this.agent.start().then(() => new Registerer(this.agent).register({ requestDelegate }));
  }

  get connection() { return this.call.sessionDescriptionHandler?.peerConnection; }
  get options() { return { sessionDescriptionHandlerOptions: { constraints: this.constraints } }; }
  stateOf(call) {
    if (call.state.startsWith("Terminat")) return "ended";
    if (call.state !== "Established") return "ringing";
    return call.dialog.signalingState === "Stable" && !call.pendingReinviteAck ? "up" : "negotiating";
  }
  dial(uri) {
    this.calls.push(new Inviter(this.agent, UserAgent.makeURI(uri), this.options));
    this.call.invite();
  }
  answer() { this.call.accept(this.options); }
  end(call) { call.state === "Established" ? call.bye() : call instanceof Inviter ? call.cancel() : call.reject(); }
  reinvite(sessionDescriptionHandlerOptions) {
    return new Promise((resolve, reject) => {
      const requestDelegate = { onAccept: () => resolve(), onReject: ({ message }) => reject(Error(message.statusCode)) };
      this.call.invite({ sessionDescriptionHandlerOptions, requestDelegate }).catch(reject);
    });
  }
  hold(isOn) { return this.reinvite({ hold: isOn }); }
  restart_ice() { return this.reinvite({ offerOptions: { iceRestart: true } }); }
  transfer(uri) { this.call.refer(UserAgent.makeURI(uri)); }
  join_calls() { this.calls.at(-2).refer(this.call); }
}

// The page in conf/examples/webrtc/phone, operated through its forms and buttons.
class ExamplePhone extends WebClient {
  constructor(server, uri, password) {
    super();
    new MutationObserver((changes) => this.calls.push(...changes.flatMap((change) => [...change.addedNodes])))
      .observe(document.getElementById("calls"), { childList: true });
    this.fill("account", { server, address: uri.slice("sip:".length), password }).requestSubmit();
  }

  fill(form, values) {
    for (const [name, value] of Object.entries(values)) document.forms[form][name].value = value;
    return document.forms[form];
  }
  click(row, name) { row.querySelector(`[name=${name}]`).click(); }
  get connection() {
    const [played] = this.call.querySelector("audio").srcObject?.getTracks() ?? [];
    return connections.find((item) => item.getReceivers().some(({ track }) => track === played));
  }
  is_registered() { return document.forms.account.hidden; }
  stateOf(row) { return !row.isConnected ? "ended" : row.querySelector("span").hidden ? "ringing" : "up"; }
  dial(number) { this.fill("dialer", { number }).requestSubmit(); }
  answer() { this.click(this.call, "answer"); }
  end(row) { this.click(row, "end"); }
  hold() {
    const { connection } = this;
    this.click(this.call, "hold");
    return new Promise((resolve) => {
      connection.onsignalingstatechange = () => connection.signalingState === "stable" && resolve();
    });
  }
  transfer(number) {
    this.fill("dialer", { number });
    this.click(this.call, "blind");
  }
  join_calls() { this.click(this.calls.at(-2), "attended"); }
}

window.clientClasses = { jssip: JsSipClient, sipjs: SipJsClient, example: ExamplePhone };
