<!-- dialplan/default/provider.xml -->
<include>
  <extension name="outgoing">
    <condition field="destination_number" expression="^(\+\d+|11[02])$">
      <action application="set" data="effective_caller_id_number=+4930555201"/>
      <action application="bridge" data="sofia/gateway/provider/$1"/>
    </condition>
  </extension>
</include>
