import java.util.Scanner;
import java.util.StringJoiner;
import leasehold.client.Leasehold;

/**
 * Times acquire-release pairs with the Java library, as `benchmarks/comparison/clients.py`
 * describes.
 */
class Pairs {
  public static void main(String[] arguments) {
    try (var client = Leasehold.fromEnv()) {
      for (var input = new Scanner(System.in); input.hasNextInt(); ) {
        var times = new StringJoiner(" ");
        for (int count = input.nextInt(); count > 0; count--) {
          long began = System.nanoTime();
          client.request("pairs/java").acquire().release();
          times.add(Long.toString(System.nanoTime() - began));
        }
        System.out.println(times);
      }
    }
  }
}
