import java.io.File;
import java.lang.ref.WeakReference;
import org.apache.catalina.Context;
import org.apache.catalina.startup.Tomcat;

/** Deploys and undeploys the application in "app", and exits once its class loader is collected. */
public class TomcatHost {
  public static void main(String[] arguments) throws Exception {
    var tomcat = new Tomcat();
    WeakReference<ClassLoader> loader = deployAndUndeploy(tomcat, arguments[0]);
    new File("undeployed").createNewFile();
    while (loader.get() != null) {
      System.gc();
      Thread.sleep(100);
    }
    System.exit(0);
  }

  private static WeakReference<ClassLoader> deployAndUndeploy(Tomcat tomcat, String listener)
      throws Exception {
    Context application = tomcat.addContext("/app", new File("app").getAbsolutePath());
    application.addApplicationListener(listener);
    tomcat.start();
    var loader = new WeakReference<>(application.getLoader().getClassLoader());
    tomcat.getHost().removeChild(application);
    return loader;
  }
}
