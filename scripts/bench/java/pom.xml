<!-- The jars of RabbitMQ's client, and of ActiveMQ and its client. Nothing is built. queues.py has the versions. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>corelog</groupId><artifactId>queues</artifactId><version>1</version>
  <profiles>
    <profile><id>rabbitmq</id><dependencies>
      <dependency><groupId>com.rabbitmq</groupId><artifactId>perf-test</artifactId>
        <version>${perf-test}</version></dependency>
    </dependencies></profile>
    <profile><id>activemq</id><dependencies>
      <dependency><groupId>org.apache.activemq</groupId><artifactId>activemq-kahadb-store</artifactId>
        <version>${activemq}</version></dependency>
      <dependency><groupId>org.slf4j</groupId><artifactId>slf4j-simple</artifactId>
        <version>2.0.20</version></dependency>
      <dependency>
        <groupId>org.apache.activemq.tooling</groupId><artifactId>activemq-perf-maven-plugin</artifactId>
        <version>${activemq-perf}</version>
        <!-- The client runs with the library of the broker's version. -->
        <exclusions><exclusion><groupId>*</groupId><artifactId>*</artifactId></exclusion></exclusions>
      </dependency>
    </dependencies></profile>
  </profiles>
</project>
