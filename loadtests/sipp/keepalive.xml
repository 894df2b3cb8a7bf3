<?xml version="1.0" encoding="UTF-8" ?>
<!DOCTYPE scenario SYSTEM "sipp.dtd">
<!-- Sends three keepalive requests, -d milliseconds apart -->
<scenario name="keepalive">
  <send retrans="500">
    <![CDATA[

      OPTIONS sip:example.com SIP/2.0
      Via: SIP/2.0/[transport] [local_ip]:[local_port];branch=[branch];rport
      Max-Forwards: 70
      From: <sip:ping@example.com>;tag=[pid]k[call_number]
      To: <sip:example.com>
      Call-ID: [call_id]
      CSeq: 1 OPTIONS
      Content-Length: 0

    ]]>
  </send>
  <recv response="200"/>
  <pause/>
  <send retrans="500">
    <![CDATA[

      OPTIONS sip:example.com SIP/2.0
      Via: SIP/2.0/[transport] [local_ip]:[local_port];branch=[branch];rport
      Max-Forwards: 70
      From: <sip:ping@example.com>;tag=[pid]k[call_number]
      To: <sip:example.com>
      Call-ID: [call_id]
      CSeq: 2 OPTIONS
      Content-Length: 0

    ]]>
  </send>
  <recv response="200"/>
  <pause/>
  <send retrans="500">
    <![CDATA[

      OPTIONS sip:example.com SIP/2.0
      Via: SIP/2.0/[transport] [local_ip]:[local_port];branch=[branch];rport
      Max-Forwards: 70
      From: <sip:ping@example.com>;tag=[pid]k[call_number]
      To: <sip:example.com>
      Call-ID: [call_id]
      CSeq: 3 OPTIONS
      Content-Length: 0

    ]]>
  </send>
  <recv response="200"/>
  <pause/>
</scenario>
