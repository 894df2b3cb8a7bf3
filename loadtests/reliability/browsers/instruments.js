// Replaces the microphone with a tone, and measures what a connection receives.
window.audioContext = new AudioContext({ sampleRate: 16000, latencyHint: "playback" });
window.connections = [];
window.problems = [];

const openCamera = navigator.mediaDevices.getUserMedia.bind(navigator.mediaDevices);
navigator.mediaDevices.getUserMedia = async ({ audio, video }) => {
  const stream = video ? await openCamera({ video: { width: 96, height: 64, frameRate: 4 } }) : new MediaStream();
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

// On a real network, ICE checks overtake the signalling.
const send = WebSocket.prototype.send;
WebSocket.prototype.send = function (message) {
  setTimeout(() => send.call(this, message), 40);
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
  const analyser = source.connect(new AnalyserNode(audioContext, { fftSize: 2048 }));
  await new Promise((resolve) => setTimeout(resolve, seconds * 1000));
  const samples = new Float32Array(analyser.fftSize);
  analyser.getFloatTimeDomainData(samples);
  source.disconnect();
  player.srcObject = null;
  return [...samples].filter((_, index) => index % 2).map((sample) => Math.round(sample * 32767));
};

window.decodedFrames = async (connection) =>
  [...(await connection.getStats()).values()].reduce((sum, report) => sum + (report.framesDecoded ?? 0), 0);
