import java.util.ArrayList;
import java.util.Scanner;
import java.util.concurrent.Callable;
import java.util.concurrent.Executors;
import java.util.function.Function;
import leasehold.client.Leasehold;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.retry.ExponentialBackoffRetry;

/**
 * Runs turns of acquire-release pairs, as `benchmarks/comparison/clients.py` describes. With the
 * address of ZooKeeper as its argument, it uses Curator.
 */
class Pairs {
  interface Pair {
    void run() throws Exception;
  }

  static Function<String, Pair> leasehold() {
    var client = Leasehold.fromEnv();
    return name -> () -> client.request(name).waitForever().acquire().release();
  }

  static Function<String, Pair> curator(String address) {
    var client = CuratorFrameworkFactory.newClient(address, new ExponentialBackoffRetry(1000, 3));
    client.start();
    return name -> {
      var mutex = new InterProcessMutex(client, "/" + name);
      return () -> {
        mutex.acquire();
        mutex.release();
      };
    };
  }

  public static void main(String[] arguments) throws Exception {
    var newPair = arguments.length == 0 ? leasehold() : curator(arguments[0]);
    var threads = Executors.newCachedThreadPool();
    try {
      for (var input = new Scanner(System.in); input.hasNext(); ) {
        double seconds = Double.parseDouble(input.next());
        String prefix = input.next();
        int tasks = input.nextInt();
        int locks = input.nextInt();
        var loops = new ArrayList<Callable<Integer>>();
        long began = System.nanoTime();
        for (int task = 0; task < tasks; task++) {
          Pair pair = newPair.apply(prefix + "-" + task % locks);
          loops.add(() -> repeat(pair, began + (long) (seconds * 1e9)));
        }
        int count = 0;
        for (var loop : threads.invokeAll(loops)) {
          count += loop.get();
        }
        System.out.println(count + " " + (System.nanoTime() - began) / 1e9);
      }
    } finally {
      threads.shutdownNow();
    }
  }

  static int repeat(Pair pair, long until) throws Exception {
    int count = 0;
    for (; System.nanoTime() - until < 0; count++) {
      pair.run();
    }
    return count;
  }
}
