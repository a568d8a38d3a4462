<?xml version="1.0" encoding="UTF-8"?>
<!-- At most 5 files of 32 MB. Crash output goes to console.log in the same directory. -->
<Configuration status="WARN">
  <Appenders>
    <RollingFile name="file" fileName="${sys:tidegate.pulsar.logs}/pulsar.log" filePattern="${sys:tidegate.pulsar.logs}/pulsar.%i.log">
      <PatternLayout pattern="%d{ISO8601_OFFSET_DATE_TIME_HHMM} [%t] %-5level %c{1} - %msg%n"/>
      <SizeBasedTriggeringPolicy size="32 MB"/>
      <DefaultRolloverStrategy max="4"/>
    </RollingFile>
  </Appenders>
  <Loggers>
    <Root level="${sys:tidegate.pulsar.level:-info}">
      <AppenderRef ref="file"/>
    </Root>
    <!-- Suppresses the log line for each REST call. -->
    <Logger name="org.eclipse.jetty.server.RequestLog" level="warn"/>
  </Loggers>
</Configuration>
