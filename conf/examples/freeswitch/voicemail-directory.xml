<!-- directory/example.com.xml; repeat the user for each mailbox -->
<include>
  <domain name="example.com">
    <users>
      <user id="+4930555101">
        <params>
          <param name="password" value="a long random text that is used nowhere else"/>
          <param name="vm-password" value="4711"/>
        </params>
      </user>
    </users>
  </domain>
</include>
