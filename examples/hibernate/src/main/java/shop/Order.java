package shop;

import jakarta.persistence.Entity;
import jakarta.persistence.EntityManager;
import jakarta.persistence.GeneratedValue;
import jakarta.persistence.Id;
import jakarta.persistence.LockModeType;
import jakarta.persistence.Table;

@Entity
@Table(name = "shop_order")
public class Order {
    @Id
    @GeneratedValue
    public Long id;

    public long total;
    public long revision;

    /** Changes an order and writes its event. The caller's transaction commits both or neither. */
    public static OutboxEvent addTo(EntityManager entities, long orderId, long amount) {
        // The lock makes the transactions of one order commit in the order of their revisions.
        var order = entities.find(Order.class, orderId, LockModeType.PESSIMISTIC_WRITE);
        order.total += amount;
        order.revision += 1;
        var event = new OutboxEvent(order.id, order.revision, "OrderChanged", "{\"total\": " + order.total + "}");
        entities.persist(event);
        return event;
    }
}
