"""A Cinder volume driver that stores nothing."""

from cinder.volume import driver


class Driver(driver.VolumeDriver):
    def succeed(self, *args, **kwargs):
        pass

    check_for_setup_error = create_volume = delete_volume = extend_volume = succeed
    create_export = ensure_export = remove_export = terminate_connection = succeed

    def clone_image(self, *args, **kwargs):
        return None, True

    def initialize_connection(self, volume, connector, **kwargs):
        return {"driver_volume_type": "fake", "data": {}}

    def get_volume_stats(self, refresh=False):
        return {
            "volume_backend_name": "testbed",
            "vendor_name": "testbed",
            "driver_version": "1",
            "storage_protocol": "fake",
            "total_capacity_gb": "infinite",
            "free_capacity_gb": "infinite",
        }
