<!-- sip_profiles/external/sipherd.xml -->
<include>
  <gateway name="sipherd">
    <param name="proxy" value="192.0.2.100"/>
    <param name="register" value="false"/>
    <param name="caller-id-in-from" value="true"/>
  </gateway>
</include>
