<!-- dialplan/public/provider.xml -->
<include>
  <extension name="incoming">
    <condition field="destination_number" expression="^\+4930555201$">
      <action application="transfer" data="1001 XML default"/>
    </condition>
  </extension>
</include>
