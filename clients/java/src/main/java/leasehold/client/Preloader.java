package leasehold.client;

import static java.nio.charset.StandardCharsets.ISO_8859_1;

import com.google.gson.JsonParser;
import java.io.IOException;
import java.io.InputStream;
import java.lang.System.Logger.Level;
import java.util.ArrayDeque;
import java.util.HashSet;
import java.util.List;
import java.util.regex.Pattern;

/**
 * Loads all classes that the library may need later.
 *
 * <p>A lease can outlive the undeploy of its web application. Tomcat's class loader then refuses
 * each name that it has not seen yet, even of the JDK. So the first renewal or release would fail.
 */
final class Preloader {
  private static final ClassLoader LOADER = Preloader.class.getClassLoader();
  private static final String OWN = path(Preloader.class.getPackageName());
  private static final String GSON = path(JsonParser.class.getPackageName());

  /** Matches the names in the constant pool of a class file. */
  private static final Pattern NAME = Pattern.compile("(javax?|" + OWN + "|" + GSON + ")/[\\w/$]+");

  private static boolean isDone;

  private Preloader() {}

  static synchronized void run() {
    if (isDone || LOADER == null || LOADER == ClassLoader.getSystemClassLoader()) {
      return;
    }
    isDone = true;
    var queue = new ArrayDeque<>(List.of(OWN + "/Leasehold", OWN + "/Store"));
    var seen = new HashSet<>(queue);
    for (String name; (name = queue.poll()) != null; ) {
      try {
        Class<?> type = Class.forName(name.replace('/', '.'), false, LOADER);
        if (type.getClassLoader() == LOADER) {
          NAME.matcher(read(name))
              .results()
              .map(it -> it.group())
              .filter(seen::add)
              .forEach(queue::add);
        }
      } catch (ClassNotFoundException | LinkageError | IOException e) {
        Log.write(Level.DEBUG, "cannot preload " + name, e);
      }
    }
  }

  private static String read(String name) throws IOException {
    try (InputStream file = LOADER.getResourceAsStream(name + ".class")) {
      return file == null ? "" : new String(file.readAllBytes(), ISO_8859_1);
    }
  }

  private static String path(String packageName) {
    return packageName.replace('.', '/');
  }
}
