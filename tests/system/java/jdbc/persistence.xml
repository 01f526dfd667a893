<persistence xmlns="http://xmlns.jcp.org/xml/ns/persistence" version="2.1">
  <persistence-unit name="accounts">
    <class>Account</class>
  </persistence-unit>
</persistence>
