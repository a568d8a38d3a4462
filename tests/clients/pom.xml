<!-- Nothing is built here: lib.sh uses this file to have Maven collect the jars of Pulsar's client for Java. -->
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>tidegate</groupId>
  <artifactId>pulsar-client-for-tests</artifactId>
  <version>1</version>
  <dependencies>
    <dependency>
      <groupId>org.apache.pulsar</groupId>
      <artifactId>pulsar-client</artifactId>
      <version>5.0.2</version>
    </dependency>
  </dependencies>
</project>
