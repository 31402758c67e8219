import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import org.redisson.Redisson;
import org.redisson.api.RLock;
import org.redisson.client.RedisException;
import org.redisson.config.Config;

/** The holder and the rival of the scenario `faults`, with Redisson's default settings. */
public final class Faults {
  private static final String SENTINEL = "redis+sentinel://";

  private Faults() {}

  public static void main(String[] arguments) throws IOException {
    var redisson = Redisson.create(config(arguments[2]));
    var input = new BufferedReader(new InputStreamReader(System.in));
    for (String line; (line = input.readLine()) != null; ) {
      String[] request = line.split(" ");
      System.out.println(reply(request[0], redisson.getLock(request[1])));
    }
    System.exit(0);
  }

  private static Config config(String url) {
    var config = new Config();
    if (url.startsWith(SENTINEL)) {
      String[] parts = url.substring(SENTINEL.length()).split("/");
      var sentinels = config.useSentinelServers().setMasterName(parts[1]);
      for (String address : parts[0].split(",")) {
        sentinels.addSentinelAddress("redis://" + address);
      }
    } else {
      config.useSingleServer().setAddress(url);
    }
    return config;
  }

  /** The watchdog renews the lock, so a check only asks. */
  private static Boolean reply(String verb, RLock lock) {
    try {
      return verb.equals("try") ? lock.tryLock() : lock.isHeldByCurrentThread();
    } catch (RedisException | IllegalStateException error) {
      return null;
    }
  }
}
