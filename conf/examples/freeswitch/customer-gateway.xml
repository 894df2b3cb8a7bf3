<!-- sip_profiles/external/provider.xml -->
<include>
  <gateway name="provider">
    <param name="proxy" value="192.0.2.100"/>
    <param name="realm" value="example.com"/>
    <param name="from-domain" value="example.com"/>
    <param name="username" value="+4930555200"/>
    <param name="password" value="replace-me"/>
    <param name="caller-id-in-from" value="true"/>
  </gateway>
</include>
