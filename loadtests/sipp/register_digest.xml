<?xml version="1.0" encoding="UTF-8" ?>
<!DOCTYPE scenario SYSTEM "sipp.dtd">
<!-- Registers, refreshes and unregisters, with a digest challenge each time: -au USER -ap PASSWORD -->
<scenario name="register_digest">
  <send retrans="500">
    <![CDATA[

      REGISTER sip:example.com SIP/2.0
      Via: SIP/2.0/[transport] [local_ip]:[local_port];branch=[branch];rport
      Max-Forwards: 70
      From: <sip:[service]@example.com>;tag=[pid]d[call_number]
      To: <sip:[service]@example.com>
      Call-ID: [call_id]
      CSeq: 1 REGISTER
      Contact: <sip:[service]-[call_number]@[local_ip]:[local_port]>
      Expires: 3600
      Content-Length: 0

    ]]>
  </send>
  <recv response="401" auth="true"/>
  <send retrans="500">
    <![CDATA[

      REGISTER sip:example.com SIP/2.0
      Via: SIP/2.0/[transport] [local_ip]:[local_port];branch=[branch];rport
      Max-Forwards: 70
      From: <sip:[service]@example.com>;tag=[pid]d[call_number]
      To: <sip:[service]@example.com>
      Call-ID: [call_id]
      CSeq: 2 REGISTER
      Contact: <sip:[service]-[call_number]@[local_ip]:[local_port]>
      [authentication]
      Expires: 3600
      Content-Length: 0

    ]]>
  </send>
  <recv response="200"/>
  <pause/>
  <send retrans="500">
    <![CDATA[

      REGISTER sip:example.com SIP/2.0
      Via: SIP/2.0/[transport] [local_ip]:[local_port];branch=[branch];rport
      Max-Forwards: 70
      From: <sip:[service]@example.com>;tag=[pid]d[call_number]
      To: <sip:[service]@example.com>
      Call-ID: [call_id]
      CSeq: 3 REGISTER
      Contact: <sip:[service]-[call_number]@[local_ip]:[local_port]>
      Expires: 1800
      Content-Length: 0

    ]]>
  </send>
  <recv response="401" auth="true"/>
  <send retrans="500">
    <![CDATA[

      REGISTER sip:example.com SIP/2.0
      Via: SIP/2.0/[transport] [local_ip]:[local_port];branch=[branch];rport
      Max-Forwards: 70
      From: <sip:[service]@example.com>;tag=[pid]d[call_number]
      To: <sip:[service]@example.com>
      Call-ID: [call_id]
      CSeq: 4 REGISTER
      Contact: <sip:[service]-[call_number]@[local_ip]:[local_port]>
      [authentication]
      Expires: 1800
      Content-Length: 0

    ]]>
  </send>
  <recv response="200"/>
  <pause/>
  <send retrans="500">
    <![CDATA[

      REGISTER sip:example.com SIP/2.0
      Via: SIP/2.0/[transport] [local_ip]:[local_port];branch=[branch];rport
      Max-Forwards: 70
      From: <sip:[service]@example.com>;tag=[pid]d[call_number]
      To: <sip:[service]@example.com>
      Call-ID: [call_id]
      CSeq: 5 REGISTER
      Contact: <sip:[service]-[call_number]@[local_ip]:[local_port]>
      Expires: 0
      Content-Length: 0

    ]]>
  </send>
  <recv response="401" auth="true"/>
  <send retrans="500">
    <![CDATA[

      REGISTER sip:example.com SIP/2.0
      Via: SIP/2.0/[transport] [local_ip]:[local_port];branch=[branch];rport
      Max-Forwards: 70
      From: <sip:[service]@example.com>;tag=[pid]d[call_number]
      To: <sip:[service]@example.com>
      Call-ID: [call_id]
      CSeq: 6 REGISTER
      Contact: <sip:[service]-[call_number]@[local_ip]:[local_port]>
      [authentication]
      Expires: 0
      Content-Length: 0

    ]]>
  </send>
  <recv response="200"/>
  <pause/>
</scenario>
