import javax.persistence.Entity;
import javax.persistence.Id;
import javax.persistence.Table;

/** The entity of the guide's JpaPayments. */
@Entity
@Table(name = "accounts")
public class Account {
  @Id private String id;
  private long balance;

  public long getBalance() {
    return balance;
  }

  public void setBalance(long balance) {
    this.balance = balance;
  }
}
