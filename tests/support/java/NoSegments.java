import java.util.Map;
import org.apache.kafka.common.errors.PolicyViolationException;
import org.apache.kafka.server.policy.CreateTopicPolicy;

/** A broker's policy as a hosted service has one: no setting of segments, and no message over 2 MiB. */
public final class NoSegments implements CreateTopicPolicy {
  @Override
  public void validate(RequestMetadata topic) {
    Map<String, String> configs = topic.configs();
    if (!topic.topic().startsWith("__") && configs.containsKey("segment.bytes")) {
      throw new PolicyViolationException("segment.bytes cannot be set");
    }
    if (Long.parseLong(configs.getOrDefault("max.message.bytes", "0")) > 2 << 20) {
      throw new PolicyViolationException("max.message.bytes is too high");
    }
  }

  @Override
  public void configure(Map<String, ?> configs) {}

  @Override
  public void close() {}
}
