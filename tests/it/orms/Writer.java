import jakarta.persistence.PersistenceConfiguration;
import java.util.concurrent.ThreadLocalRandom;
import org.flywaydb.core.Flyway;
import shop.Order;
import shop.OutboxEvent;

/** Applies the Hibernate example's migration, or writes events as writer.py does. */
public class Writer {
    private static final int ORDERS = 5;

    public static void main(String[] arguments) throws Exception {
        var env = System.getenv();
        var url = "jdbc:postgresql://%s:%s/%s".formatted(env.get("PGHOST"), env.get("PGPORT"), env.get("PGDATABASE"));
        if (arguments[0].equals("migrate")) {
            Flyway.configure().dataSource(url, env.get("PGUSER"), "").load().migrate();
            return;
        }
        var factory = new PersistenceConfiguration("shop")
                .managedClass(Order.class)
                .managedClass(OutboxEvent.class)
                .property(PersistenceConfiguration.JDBC_URL, url)
                .property(PersistenceConfiguration.JDBC_USER, env.get("PGUSER"))
                .property("hibernate.hbm2ddl.auto", "validate")
                .createEntityManagerFactory();
        var orders = "INSERT INTO shop_order SELECT id, 0, 0 FROM generate_series(0, " + ORDERS + ") id ON CONFLICT DO NOTHING";
        factory.runInTransaction(entities -> entities.createNativeQuery(orders).executeUpdate());
        var input = Thread.ofPlatform().start(() -> IO.readln());
        while (!input.join(java.time.Duration.ofMillis(50))) {
            var event = factory.callInTransaction(entities -> {
                var created = Order.addTo(entities, ThreadLocalRandom.current().nextInt(ORDERS), 3);
                created.payload = created.payload.replace("}", ", \"id\": \"" + created.id + "\"}");
                return created;
            });
            IO.println("[" + event.orderId + ", " + event.revision + ", " + event.payload + "]");
        }
        factory.close();
    }
}
