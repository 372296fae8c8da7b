<?xml version="1.0" encoding="UTF-8"?>
<!-- Lists the jars of the gRPC proxy, from which Maven builds the class path for benchmarks/harness/apache.py. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>quorate.benchmarks</groupId>
  <artifactId>apache-proxy</artifactId>
  <version>1</version>
  <packaging>pom</packaging>
  <properties>
    <server.version>5.3.3</server.version>
  </properties>
  <dependencies>
    <dependency>
      <groupId>org.apache.rocketmq</groupId>
      <artifactId>rocketmq-proxy</artifactId>
      <version>${server.version}</version>
    </dependency>
  </dependencies>
</project>
