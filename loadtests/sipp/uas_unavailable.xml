<?xml version="1.0" encoding="UTF-8" ?>
<!DOCTYPE scenario SYSTEM "sipp.dtd">
<!-- Responds 503 to every call, and retransmits it until the ACK -->
<scenario name="uas_unavailable">
  <recv request="INVITE" rrs="true"/>
  <send retrans="500">
    <![CDATA[

      SIP/2.0 503 Service Unavailable
      [last_Via:]
      [last_Record-Route:]
      [last_From:]
      [last_To:];tag=[pid]s[call_number]
      [last_Call-ID:]
      [last_CSeq:]
      Content-Length: 0

    ]]>
  </send>
  <recv request="ACK"/>
</scenario>
