<!-- dialplan/public/sipherd.xml -->
<include>
  <extension name="extensions">
    <condition field="destination_number" expression="^(1\d\d)$">
      <action application="set" data="hangup_after_bridge=true"/>
      <action application="bridge" data="sofia/gateway/sipherd/$1"/>
    </condition>
  </extension>
</include>
