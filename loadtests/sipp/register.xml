<?xml version="1.0" encoding="UTF-8" ?>
<!DOCTYPE scenario SYSTEM "sipp.dtd">
<!-- Registers, refreshes, queries and unregisters: four REGISTERs per call. Checks the Contact of each response -->
<scenario name="register">
  <send retrans="500">
    <![CDATA[

      REGISTER sip:example.com SIP/2.0
      Via: SIP/2.0/[transport] [local_ip]:[local_port];branch=[branch];rport
      Max-Forwards: 70
      From: <sip:[service]-[call_number]@example.com>;tag=[pid]r[call_number]
      To: <sip:[service]-[call_number]@example.com>
      Call-ID: [call_id]
      CSeq: 1 REGISTER
      Contact: <sip:[service]-[call_number]@[local_ip]:[local_port]>
      Expires: 3600
      Content-Length: 0

    ]]>
  </send>
  <recv response="200">
    <action>
      <ereg regexp="sip:[^@]+@[^;>]+>;(.*;)?expires=[1-9][0-9]*" search_in="hdr" header="Contact:" check_it="true" assign_to="found"/>
    </action>
  </recv>
  <pause milliseconds="50"/>
  <send retrans="500">
    <![CDATA[

      REGISTER sip:example.com SIP/2.0
      Via: SIP/2.0/[transport] [local_ip]:[local_port];branch=[branch];rport
      Max-Forwards: 70
      From: <sip:[service]-[call_number]@example.com>;tag=[pid]r[call_number]
      To: <sip:[service]-[call_number]@example.com>
      Call-ID: [call_id]
      CSeq: 2 REGISTER
      Contact: <sip:[service]-[call_number]@[local_ip]:[local_port]>
      Expires: 1800
      Content-Length: 0

    ]]>
  </send>
  <recv response="200">
    <action>
      <ereg regexp="sip:[^@]+@[^;>]+>;(.*;)?expires=[1-9][0-9]*" search_in="hdr" header="Contact:" check_it="true" assign_to="found"/>
    </action>
  </recv>
  <send retrans="500">
    <![CDATA[

      REGISTER sip:example.com SIP/2.0
      Via: SIP/2.0/[transport] [local_ip]:[local_port];branch=[branch];rport
      Max-Forwards: 70
      From: <sip:[service]-[call_number]@example.com>;tag=[pid]r[call_number]
      To: <sip:[service]-[call_number]@example.com>
      Call-ID: [call_id]
      CSeq: 3 REGISTER
      Content-Length: 0

    ]]>
  </send>
  <recv response="200">
    <action>
      <ereg regexp="sip:[^@]+@[^;>]+>;(.*;)?expires=[1-9][0-9]*" search_in="hdr" header="Contact:" check_it="true" assign_to="found"/>
    </action>
  </recv>
  <send retrans="500">
    <![CDATA[

      REGISTER sip:example.com SIP/2.0
      Via: SIP/2.0/[transport] [local_ip]:[local_port];branch=[branch];rport
      Max-Forwards: 70
      From: <sip:[service]-[call_number]@example.com>;tag=[pid]r[call_number]
      To: <sip:[service]-[call_number]@example.com>
      Call-ID: [call_id]
      CSeq: 4 REGISTER
      Contact: *
      Expires: 0
      Content-Length: 0

    ]]>
  </send>
  <recv response="200">
    <action>
      <ereg regexp="." search_in="hdr" header="Contact:" check_it_inverse="true" assign_to="found"/>
    </action>
  </recv>
  <Reference variables="found"/>
</scenario>
