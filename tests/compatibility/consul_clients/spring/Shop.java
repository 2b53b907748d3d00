package shop;

import java.util.List;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.cloud.client.discovery.DiscoveryClient;
import org.springframework.core.env.Environment;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.RestController;

/** Application that shows its setting "color", and the instances of the service "stock" that it finds. */
@SpringBootApplication
@RestController
public class Shop {
    private final Environment settings;
    private final DiscoveryClient services;

    public Shop(Environment settings, DiscoveryClient services) {
        this.settings = settings;
        this.services = services;
    }

    @GetMapping("/color")
    String color() {
        return settings.getProperty("color", "none");
    }

    @GetMapping("/stock")
    String stock() {
        List<String> addresses = services.getInstances("stock").stream().map(item -> item.getUri().toString()).toList();
        return String.join(" ", addresses);
    }

    public static void main(String[] arguments) {
        SpringApplication.run(Shop.class, arguments);
    }
}
