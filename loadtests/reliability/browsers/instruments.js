// Replaces the microphone with a tone and the camera with a tiny canvas, and measures what a connection receives.
window.audioContext = new AudioContext({ sampleRate: 8000, latencyHint: 0.04 });
window.connections = [];
window.problems = [];

function openCamera() {
  const canvas = Object.assign(document.createElement("canvas"), { width: 32, height: 32 }).getContext("2d");
  const track = new MediaStreamTrackGenerator({ kind: "video" });
  const frames = track.writable.getWriter();
  const timer = setInterval(() => {
    canvas.fillRect(32 * Math.random(), 32 * Math.random(), 2, 2);
    frames.write(new VideoFrame(canvas.canvas, { timestamp: 1000 * performance.now() })).catch(() => clearInterval(timer));
  }, 330);
  return new MediaStream([track]);
}

navigator.mediaDevices.getUserMedia = async ({ audio, video }) => {
  const stream = video ? openCamera() : new MediaStream();
  if (!window.microphone) {
    const oscillator = new OscillatorNode(audioContext, { frequency: window.toneHz });
    window.microphone = oscillator.connect(new GainNode(audioContext, { gain: 0.25 })).connect(
      new MediaStreamAudioDestinationNode(audioContext, { channelCount: 1 }),
    );
    oscillator.start();
  }
  await audioContext.resume();
  if (audio) stream.addTrack(microphone.stream.getTracks()[0].clone());
  return stream;
};

// On a real network, ICE checks overtake the signalling, and NAT makes the address in the SDP unreachable.
const send = WebSocket.prototype.send;
WebSocket.prototype.send = function (message) {
  setTimeout(() => send.call(this, message.replaceAll(" 198.51.100.2", " 198.51.100.3")), 40);
};

window.RTCPeerConnection = class extends RTCPeerConnection {
  constructor(configuration) {
    super(configuration);
    connections.push(this);
  }

  async setRemoteDescription(description) {
    try {
      await super.setRemoteDescription(description);
    } catch (error) {
      problems.push(error.message);
      throw error;
    }
  }
};

// Return the latest samples, at 8 kHz, of the audio track that an application would play.
window.record = async (connection, seconds) => {
  const track = connection?.getReceivers().find((receiver) => receiver.track.kind === "audio")?.track;
  if (!track) return [];
  const player = new Audio(); // Chromium decodes only what an element plays
  player.srcObject = new MediaStream([track]);
  player.play().catch(() => {});
  const source = audioContext.createMediaStreamSource(player.srcObject);
  const analyser = source.connect(new AnalyserNode(audioContext, { fftSize: 1024 }));
  await new Promise((resolve) => setTimeout(resolve, seconds * 1000));
  const samples = new Float32Array(analyser.fftSize);
  analyser.getFloatTimeDomainData(samples);
  source.disconnect();
  player.srcObject = null;
  return [...samples].map((sample) => Math.round(sample * 32767));
};

window.decodedFrames = async (connection) =>
  [...(await connection.getStats()).values()].reduce((sum, report) => sum + (report.framesDecoded ?? 0), 0);

// Return for each media transport how many of its ICE checks have succeeded.
window.iceResponses = async (connection) => {
  const stats = await connection.getStats();
  const pairs = [...stats.values()].map((report) => stats.get(report.selectedCandidatePairId)).filter(Boolean);
  return pairs.map((pair) => pair.responsesReceived);
};
