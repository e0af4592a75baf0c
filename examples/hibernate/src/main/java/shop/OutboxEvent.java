package shop;

import jakarta.persistence.Column;
import jakarta.persistence.Entity;
import jakarta.persistence.GeneratedValue;
import jakarta.persistence.Id;
import jakarta.persistence.Table;

@Entity
@Table(name = "outbox_event")
public class OutboxEvent {
    @Id
    @GeneratedValue
    public Long id;

    @Column(name = "order_id")
    public long orderId;

    public long revision;

    @Column(name = "event_type")
    public String eventType;

    /** Do not add @Lob, with which the row would have only the number of a large object. */
    public String payload;

    protected OutboxEvent() {}

    public OutboxEvent(long orderId, long revision, String eventType, String payload) {
        this.orderId = orderId;
        this.revision = revision;
        this.eventType = eventType;
        this.payload = payload;
    }
}
