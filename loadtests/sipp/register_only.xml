<?xml version="1.0" encoding="UTF-8" ?>
<!DOCTYPE scenario SYSTEM "sipp.dtd">
<!-- Registers one binding and keeps it; -key target HOST:PORT sets its Contact -->
<scenario name="register_only">
  <send retrans="500">
    <![CDATA[

      REGISTER sip:example.com SIP/2.0
      Via: SIP/2.0/[transport] [local_ip]:[local_port];branch=[branch];rport
      Max-Forwards: 70
      From: <sip:[service]@example.com>;tag=[pid]r[call_number]
      To: <sip:[service]@example.com>
      Call-ID: [call_id]
      CSeq: 1 REGISTER
      Contact: <sip:[service]@[target]>
      Expires: 3600
      Content-Length: 0

    ]]>
  </send>
  <recv response="200">
    <action>
      <ereg regexp="sip:[^@]+@[^>]+>;(.*;)?expires=[1-9][0-9]*" search_in="hdr" header="Contact:" check_it="true" assign_to="found"/>
    </action>
  </recv>
  <Reference variables="found"/>
</scenario>
