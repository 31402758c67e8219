import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.lang.management.ManagementFactory;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.TimeUnit;
import java.util.function.BooleanSupplier;
import java.util.function.Supplier;
import java.util.stream.IntStream;
import org.redisson.Redisson;
import org.redisson.api.RLock;
import org.redisson.api.RedissonClient;
import org.redisson.config.Config;

/** The Java client of bench/compare. bench/README.md describes its arguments and requests. */
public final class Client {
  private interface Guard {
    CompletionStage<Void> release();
  }

  /** Instants of one cycle. */
  private record Cycle(double called, double granted, double released) {}

  /** Locks and unlocks in a chain of asynchronous calls. */
  private static final class Worker {
    final CompletableFuture<List<Cycle>> done = new CompletableFuture<>();
    private final List<Cycle> cycles = new ArrayList<>();

    Worker repeat(Supplier<CompletionStage<Guard>> acquire, BooleanSupplier isOver) {
      double called = now();
      acquire.get().thenCompose(guard -> {
        double granted = now();
        return guard.release().thenRun(() -> {
          cycles.add(new Cycle(called, granted, now()));
          if (isOver.getAsBoolean()) {
            done.complete(cycles);
          } else {
            repeat(acquire, isOver);
          }
        });
      }).exceptionally(Client::fail);
      return this;
    }
  }

  private final RedissonClient redisson;
  private final long ttlMillis;
  private final List<RLock> kept = new ArrayList<>();
  private String mode = "exclusive";
  private int permits;
  private List<Worker> contenders = List.of();
  private volatile boolean isStopped;

  private Client(String ttlSeconds, String url) {
    ttlMillis = Long.parseLong(ttlSeconds) * 1000;
    var config = new Config().setLockWatchdogTimeout(ttlMillis);
    config.useSingleServer().setAddress(url);
    redisson = Redisson.create(config);
  }

  public static void main(String[] arguments) throws IOException {
    Thread.setDefaultUncaughtExceptionHandler((thread, error) -> fail(error));
    var client = new Client(arguments[1], arguments[2]);
    var input = new BufferedReader(new InputStreamReader(System.in));
    for (String line; (line = input.readLine()) != null; ) {
      System.out.println(client.reply(line.split(" ")));
    }
    System.exit(0);
  }

  /** Ends the process, so that a failed run yields no figures. */
  private static Void fail(Throwable error) {
    error.printStackTrace();
    System.exit(1);
    return null;
  }

  /** Seconds on CLOCK_MONOTONIC. */
  private static double now() {
    return System.nanoTime() / 1e9;
  }

  /** Numbers, lists and null print as JSON. */
  private Object reply(String[] request) {
    return switch (request[0]) {
      case "mode" -> setMode(request[1], request.length > 2 ? Integer.parseInt(request[2]) : 0);
      case "cycle" -> cycle(request[1], Integer.parseInt(request[2]), Double.parseDouble(request[3]));
      case "contend" -> contend(request[1], Integer.parseInt(request[2]));
      case "stop" -> stop();
      case "keep" -> keep(request[1], Integer.parseInt(request[2]));
      case "kept" -> IntStream.range(0, kept.size()).filter(at -> kept.get(at).isHeldByThread(at)).count();
      case "compiled" -> ManagementFactory.getCompilationMXBean().getTotalCompilationTime() / 1e3;
      default -> throw new IllegalArgumentException("unknown request " + request[0]);
    };
  }

  private Void setMode(String mode, int permits) {
    this.mode = mode;
    this.permits = permits;
    return null;
  }

  private RLock lock(String name) {
    return switch (mode) {
      case "exclusive" -> redisson.getLock(name);
      case "shared" -> redisson.getReadWriteLock(name).readLock();
      default -> throw new IllegalArgumentException("no lock of mode " + mode);
    };
  }

  /** Creates the semaphore, if there is one. Each call of the result acquires for `owner`. */
  private Supplier<CompletionStage<Guard>> prepare(String name, long owner) {
    if (permits == 0) {
      return () -> {
        var lock = lock(name);
        return lock.lockAsync(owner).thenApply(none -> () -> lock.unlockAsync(owner));
      };
    }
    // A semaphore's key is permanent, so a lock cannot reuse it.
    String key = "s:" + name;
    redisson.getPermitExpirableSemaphore(key).trySetPermits(permits);
    return () -> {
      var semaphore = redisson.getPermitExpirableSemaphore(key);
      var acquired = semaphore.acquireAsync(ttlMillis, TimeUnit.MILLISECONDS);
      return acquired.thenApply(id -> () -> semaphore.releaseAsync(id));
    };
  }

  private String cycle(String prefix, int count, double span) {
    var calls = IntStream.range(0, count).mapToObj(at -> prepare(prefix + "/" + at, at)).toList();
    double start = now();
    var workers = calls.stream().map(call -> new Worker().repeat(call, () -> now() >= start + span)).toList();
    var cycles = workers.stream().map(worker -> worker.done.join()).toList();
    double seconds = now() - start;
    double[] times =
        cycles.stream().flatMap(List::stream).mapToDouble(one -> one.released - one.called).sorted().toArray();
    return "{\"cycles\": %s, \"seconds\": %s, \"p50\": %s, \"p99\": %s}"
        .formatted(times.length, seconds, times[times.length / 2], times[(int) (times.length * 0.99)]);
  }

  private Void contend(String name, int count) {
    var calls = IntStream.range(0, count).mapToObj(at -> prepare(name, at)).toList();
    isStopped = false;
    contenders = calls.stream().map(call -> new Worker().repeat(call, () -> isStopped)).toList();
    return null;
  }

  private List<List<List<Double>>> stop() {
    isStopped = true;
    return contenders.stream()
        .map(worker -> worker.done.join().stream().map(one -> List.of(one.called, one.granted)).toList())
        .toList();
  }

  private Void keep(String name, int count) {
    for (int at = 0; at < count; at++) {
      var lock = lock(mode.equals("exclusive") ? name + "/" + at : name);
      lock.lockAsync(kept.size()).toCompletableFuture().join();
      kept.add(lock);
    }
    return null;
  }
}
