<!-- dialplan/public/voicemail.xml -->
<include>
  <extension name="leave-a-message">
    <condition field="destination_number" expression="^(\+\d+)$">
      <action application="answer"/>
      <action application="voicemail" data="default example.com $1"/>
    </condition>
  </extension>
  <extension name="listen">
    <condition field="destination_number" expression="^\*97$">
      <action application="answer"/>
      <action application="voicemail" data="check default example.com ${caller_id_number}"/>
    </condition>
  </extension>
  <extension name="confirm-a-star-code">
    <condition field="destination_number" expression="^saved$">
      <action application="answer"/>
      <action application="playback" data="tone_stream://%(200,100,800);loops=2"/>
    </condition>
  </extension>
</include>
