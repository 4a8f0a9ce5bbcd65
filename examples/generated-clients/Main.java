import java.util.UUID;
import raftcache.ApiException;
import raftcache.api.KeysApi;
import raftcache.model.ProblemDocument;

class Main {
    public static void main(String[] arguments) throws Exception {
        var client = Connection.connect();
        var keys = new KeysApi(client);
        keys.putKey(KeysApi.APIPutKeyRequest.newBuilder().key("stock").body("2").build());

        var take = KeysApi.APIIncrementKeyRequest.newBuilder().key("stock").by(-2L).min(0L);
        var left = keys.incrementKey(take.idempotencyKey(UUID.randomUUID().toString()).build());
        System.out.println(left.getValue()); // 0
        try {
            keys.incrementKey(take.idempotencyKey(UUID.randomUUID().toString()).build());
        } catch (ApiException error) {
            if (error.getCode() != 409) throw error;
            var problem = client.getObjectMapper().readValue(error.getResponseBody(), ProblemDocument.class);
            System.out.println(problem.getType()); // urn:raftcache:problem:out-of-bounds
        }
    }
}
